#!/usr/bin/env bash
# Tests the pages of the documentation: runs all commands in them, compares outputs and sources, and checks links.
# Usage: pages_test.sh SOURCE BUILD [--update] [PAGE]…   PAGE is relative to SOURCE; without one, all pages are tested.
#
# The word after the language of a code block says what the block is. Readers do not see it.
#   ```sh              commands: the block must end with exit status 0, in a copy of the source folder
#   ```text COMMAND    the output of the command: must be equal. With --update it is written into the page instead
#   ```cpp FILE        a file (also cmake and others): must be equal if the project has it; otherwise it is written for later blocks
#   ```text            a sample, which is not compared
# Complete commands in a sentence or a table, such as `build/tutti info`, are run as well.
# Commands that cannot run in a test are listed here, with the reason. Patterns are those of the shell.
not_run=(
  "scripts/demo*                       | builds everything; CI does it"
  "scripts/build*                      | builds everything; CI does it"
  "scripts/setup*                      | installs packages"
  "cmake *build-all*                   | builds everything"
  "scripts/test*                       | runs this test"
  "tests/docs/pages_test.sh *          | runs this test"
  ".ci/run*                            | runs this test"
  "scripts/format*                     | changes the source; the tidy test runs it with --check"
  "sbatch *                            | needs Slurm; slurm_test.sh tests the scripts"
  "srun *                              | needs Slurm"
  "mpirun --hostfile *                 | needs several machines; hosts_test.sh tests it"
  "torchrun --nnodes *                 | needs several machines; hosts_test.sh tests its variables"
  "*bridges/torch/example.py           | needs PyTorch; bridges/torch/tests runs it"
  "cmake *Python_EXECUTABLE*           | needs PyTorch"
  "*/libtorch*                         | needs PyTorch; tests/tools and tests/consumer run it"
  "cmake --build build-digits          | needs PyTorch"
  "cmake --build build --target wheel  | needs PyTorch; wheel_test.sh installs the wheel"
  "pip install build/dist/*            | needs PyTorch; wheel_test.sh installs the wheel"
  "mkdir -p build-fuzz/*               | needs Clang and ten minutes"
  "tests/hosts/hosts.sh *              | needs root; hosts_test.sh tests it"
  "tests/gpu/run                       | needs a GPU"
  "*--data fashion-mnist*              | needs a data set that is not installed everywhere"
  "scripts/compare --ranks 8 *         | measures for an hour or more"
  "scripts/compare --ranks 4 --links * | measures for an hour or more"
  "scripts/compare *--links 10gbit *   | measures for an hour or more"
)
block_limit=60  # seconds

set -uo pipefail
source=$1 build=$2
shift 2
update=0
if [ "${1:-}" = --update ]; then update=1; shift; fi
pages=("$@")
if [ ${#pages[@]} = 0 ]; then
  cd "$source" || exit 2
  pages=(README.md ARCHITECTURE.md CONTRIBUTING.md CHANGELOG.md docs/*.md)
fi

# The copy consists of links to the source folder. New files of the commands are written beside the links.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for entry in CMakeLists.txt CMakePresets.json bridges cmake cuda docs include scripts src tests tools; do ln -s "$source/$entry" "$work/"; done
mkdir "$work/build" "$work/.home"
ln -s "$build"/* "$work/build/"
cd "$work" || exit 2
export HOME=$work/.home XDG_CACHE_HOME=$work/.home/cache
export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
unset TUTTI_TUNING_FILE TUTTI_BUILD SLURM_JOB_ID

failed=0 commands=0 outputs=0
complain() { failed=$((failed + 1)); printf 'FAILED: %s\n' "$*"; }

used=" "
# excluded LINE: whether the list above contains this command.
excluded() {
  local command=${1%%  #*} i pattern
  for i in "${!not_run[@]}"; do
    pattern=${not_run[i]%%|*}
    pattern=${pattern%"${pattern##*[! ]}"}
    # shellcheck disable=SC2053  # a pattern
    if [[ $command == $pattern ]]; then used+="$i "; return 0; fi
  done
  return 1
}

# run_block PLACE TEXT: runs the commands of a block that are not excluded.
run_block() {
  local line script='' rest=0 status begin=$SECONDS
  while IFS= read -r line; do
    if excluded "$line"; then continue; fi
    script+=$line$'\n'
    if [[ $line =~ ^[^#] ]]; then rest=1; fi
  done <<<"$2"
  [ $rest = 1 ] || return 0
  commands=$((commands + 1))
  timeout --kill-after=5 "$block_limit" bash -euo pipefail -c "trap 'echo \"exit status \$? of: \$BASH_COMMAND\"' ERR"$'\n'"$script" \
    </dev/null >"$work/.log" 2>&1
  status=$?
  if [ $status = 124 ]; then complain "$1: not complete after $block_limit s"; elif [ $status != 0 ]; then complain "$1: exit status $status"; fi
  if [ $status != 0 ]; then printf '%s---- output:\n' "$script"; tail -n 40 "$work/.log"; fi
  echo "$1: $((SECONDS - begin)) s"
}

# compare PLACE NAME TEXT FOUND: the text of a page must be equal to what it shows.
compare() {
  outputs=$((outputs + 1))
  [ "$3" = "$4" ] && return
  complain "$1: the page differs from '$2'; tests/docs/pages_test.sh SOURCE BUILD --update writes outputs into the pages"
  diff <(echo "$3") <(echo "$4") | head -n 20
}

# test_blocks PAGE: handles the code blocks in order. Also writes the page, with the outputs that were found, to .updated.
test_blocks() {
  local page=$1 line language='' argument='' text='' place='' number=0 found
  : >.updated
  while IFS= read -r line || [ -n "$line" ]; do
    number=$((number + 1))
    if [ -z "$language" ]; then
      echo "$line" >>.updated
      if [[ $line =~ ^\`\`\`([a-z]*)\ ?(.*)$ ]]; then
        language=${BASH_REMATCH[1]:-none} argument=${BASH_REMATCH[2]} text='' place=$page:$number
        if [ "$language" = none ]; then complain "$place: a code block without a language"; fi
      fi
      continue
    fi
    if [ "$line" != '```' ]; then text+=$line$'\n'; continue; fi
    text=${text%$'\n'}
    found=$text
    case "$language:$argument" in
      sh:*) run_block "$place" "$text" ;;
      text:?*)
        found=$(timeout --kill-after=5 "$block_limit" bash -c "$argument" 2>&1 </dev/null | sed 's/ *$//')
        if [ $update = 0 ]; then compare "$place" "$argument" "$text" "$found"; fi ;;
      text:) ;;
      *:?*)
        if [ -e "$source/$argument" ]; then
          compare "$place" "$argument" "$text" "$(cat "$source/$argument")"
        else
          mkdir -p "$(dirname "$argument")"
          echo "$text" >"$argument"
        fi ;;
      *) complain "$place: a block of $language needs a file name, so that commands can use it" ;;
    esac
    printf '%s\n```\n' "$found" >>.updated
    language=''
  done <"$source/$page"
  [ -z "$language" ] || complain "$place: the code block has no end"
  if [ $update = 1 ] && ! cmp -s .updated "$source/$page"; then cp .updated "$source/$page"; echo "$page: updated"; fi
}

# test_inline PAGE: runs the commands that are not in blocks.
test_inline() {
  local command
  # shellcheck disable=SC2016  # the quotes of Markdown, not of the shell
  while IFS= read -r command; do
    run_block "$1, '$command'" "$command"
  done < <(sed '/^```/,/^```/d' "$source/$1" | grep -oP '`\K((scripts/run-mpi|mpirun -n) [0-9]+ )?(build/tutti|scripts/[a-z/-]+ --)[^`]+(?=`)')
}

# anchors PAGE: prints the names by which links can refer to its headings, as GitHub forms them.
# shellcheck disable=SC2016
anchors() { sed -n '/^```/,/^```/!s/^##* //p' "$1" | tr '[:upper:]' '[:lower:]' | sed 's/[^a-z0-9_ -]//g; s/ /-/g'; }

# test_text PAGE: links have a target, and ARCHITECTURE.md names all folders.
test_text() {
  local page=$1 link file
  # shellcheck disable=SC2016
  while IFS= read -r link; do
    file=$source/$page
    if [[ $link != '#'* ]]; then file=$(dirname "$file")/${link%%#*}; fi
    if [ ! -e "$file" ] || { [[ $link == *#* ]] && ! anchors "$file" | grep -qxF -- "${link#*#}"; }; then
      complain "$page: the link to $link has no target"
    fi
  done < <(sed '/^```/,/^```/d' "$source/$page" | grep -oP '\]\(\K[^)]+(?=\))' | grep -v '^https\?:')
  if [ "$page" = ARCHITECTURE.md ]; then
    while IFS= read -r file; do
      grep -qF "\`$file/\`" "$source/$page" || complain "$page does not name the folder $file/"
    done < <(cd "$source" && printf '%s\n' src/bench cuda tools tests && find src -mindepth 3 -maxdepth 3 -name README.md -printf '%h\n')
  fi
}

for page in "${pages[@]}"; do
  test_text "$page"
  test_blocks "$page"
  test_inline "$page"
done
if [ $# = 0 ]; then
  for i in "${!not_run[@]}"; do [[ $used == *" $i "* ]] || complain "no page contains '${not_run[i]%% *}…': remove it from the list"; done
fi
echo "documentation: ${#pages[@]} pages, $commands blocks of commands, $outputs outputs and files compared, $failed failed, $SECONDS s"
[ $failed = 0 ]
