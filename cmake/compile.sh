#!/usr/bin/env bash
# Runs one compile command. It lets clones and presets share their objects in ccache.
# Usage: compile.sh [--werror] [--relative SOURCE BUILD] COMMAND…
#   --werror    fails if the compiler warns. Unlike -Werror, this option is not part of the cache key; ccache repeats stored warnings.
#   --relative  keeps the names of the source folder and the build folder out of the cache key
set -euo pipefail
werror='' source=''
if [ "$1" = --werror ]; then werror=1; shift; fi
if [ "$1" = --relative ]; then source=$2 build=$3; shift 3; fi
command=("$@")
input=${command[-1]}
while [ "$1" != -o ]; do shift; done
output=$2

# The first two are needed for precompiled headers (manual of ccache), and the third for the unity file that is written below.
export CCACHE_SLOPPINESS=pch_defines,time_macros,include_file_ctime,locale
export CCACHE_DEPEND=1  # a miss then does not run the preprocessor twice
# ccache would hash an outdated precompiled header into the key of its successor, and so into the keys of all its users.
rm -f "$output"

if [ -n "$source" ]; then
  export CCACHE_BASEDIR=$source
  # CMake writes absolute paths into unity files, and would undo a change of the original.
  if [[ $input == */Unity/unity_* ]]; then
    text=$(<"$input")
    text=${text//"\"$build/"/\"}
    copy=${output%.*.o}_relative.${input##*.}
    echo "${text//"\"$source/"/\"}" >"$copy"
    touch -r "$input" "$copy"  # ccache distrusts a file that has just been modified
    command[-1]=$copy
    # Without the map, a failed assertion would name a file of the clone that has filled the cache.
    command+=("-I$source" "-I$build" "-fmacro-prefix-map=$source/=")
    export CCACHE_IGNOREOPTIONS='-fmacro-prefix-map=*'
  fi
fi

[ -n "$werror" ] || exec "${command[@]}"
status=0
messages=$("${command[@]}" 2>&1) || status=$?
[ -z "$messages" ] || echo "$messages" >&2
[[ $status = 0 && $messages == *'warning: '* ]] || exit $status
echo "error: TUTTI_WERROR treats these warnings as errors" >&2
rm -f "$output"
exit 1
