#!/usr/bin/env bash
# Follows the installation instructions on a minimal Debian 12 made by debootstrap, as a new user who has a clone of HEAD.
# Usage: clean_debian.sh [--keep FOLDER] [--deb FILE] [--wheel FILE] [--as-root] STEP…
# For the first five steps, this user has GCC 16 and CMake 4.4 from .ci/toolchain.
# Steps, which run in the given order on one system. Only the first six have sudo:
#   demo   scripts/demo, with its time
#   test   scripts/test, with its time
#   all    scripts/test all
#   pip    pip install from the clone's git URL, and a training run outside the clone; PyTorch is a download of several gigabytes
#   deb    apt install of the package, the C and C++ examples against it, and its removal
#   wheel  pip install of the wheel, without a compiler, and training runs; then the same under Debian's mpirun
#   conda  the commands of docs/install.md for users without root
#   conda-test  both kinds of tests in that environment
# Options:
#   --keep FOLDER  keep the system in this folder, or continue with the one that is there
#   --deb FILE     test this package, instead of building one on the host, which must then be Debian 12
#   --wheel FILE   test this wheel, instead of building one on the host
#   --as-root      run the steps as root, as in a container
# Needs root, micromamba and `scripts/setup --package`. The mirror (or DEBIAN_MIRROR), proxies, pip's index and certificates are the host's.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"
exec </dev/null

# Runs a command of the README, which must not warn, and prints its time.
quick_start() {
  timed "$1" 2>&1 | tee ~/log
  ! grep -i warning ~/log
}

step_demo() {
  # CMake depends on procps, whose init script starts no server.
  services() { find /etc/init.d /etc/systemd/system ! -type d ! -name procps 2>/dev/null || true; }
  before=$(services)
  quick_start scripts/demo
  [ "$(services)" = "$before" ]
}

step_test() {
  quick_start scripts/test
}

step_all() {
  scripts/test all
}

step_pip() {
  # Only the packages that the documentation names.
  grep -oP 'g\+\+ python3-dev [\w -]+' docs/guides/pytorch.md | xargs sudo apt-get install -qy --no-install-recommends python3-venv
  python3 -m venv ~/venv
  # shellcheck source=/dev/null
  source ~/venv/bin/activate
  pip uninstall --yes tutti-torch  # of an earlier run
  pip install --no-cache-dir 'torch==2.16.*'
  cp examples/pytorch/synchronize.py ~
  cd
  time pip install "git+file://$OLDPWD"
  torchrun --standalone --nproc-per-node 2 synchronize.py
  tutti train --ranks 2 --epochs 1
  [ "$(tutti --version)" = "tutti $(pip show tutti-torch | sed -n 's/^Version: //p')" ]
}

step_deb() {
  if dpkg --status libopenmpi-dev &>/dev/null; then sudo apt-get purge -qy --autoremove libopenmpi-dev; fi  # of an earlier run
  # Depends alone must be enough for the program, and Recommends for run-mpi and `tutti report`.
  sudo apt-get install -qy --no-install-recommends /tmp/tutti.deb
  tutti train --ranks 2 --epochs 1
  /sbin/ldconfig -p | grep libtutti_c
  sudo apt-get satisfy -qy --no-install-recommends "$(dpkg-deb --field /tmp/tutti.deb Recommends)" 'cmake, g++, make, pkg-config'
  tests/package/use_installed.sh /usr examples
  sudo apt-get install -qy --no-install-recommends libopenmpi-dev
  tests/package/use_installed.sh /usr preload
  sudo tutti-scaling --help >/dev/null
  sudo tutti-report --help >/dev/null  # writes Python's cache
  sudo apt-get purge -qy tutti
  [ ! -e /usr/share/tutti ]
}

step_wheel() {
  sudo apt-get purge -qy --autoremove openmpi-bin  # of an earlier run
  sudo apt-get install -qy --no-install-recommends python3-venv
  python3 -m venv ~/venv
  # shellcheck source=/dev/null
  source ~/venv/bin/activate
  pip uninstall --yes tutti-torch
  pip install --no-cache-dir --no-compile 'torch==2.16.*' /tmp/tutti_torch-*-manylinux_2_28_*.whl
  [ -z "$(command -v c++ mpirun)" ]
  [ "$(printf '%s\n' ~/venv/lib/*/site-packages/tutti_torch.libs/* | sed 's|.*/||; s/-.*//' | xargs)" = "libcrypto libfmt libhwy libssl libutf8proc" ]
  torchrun --standalone --nproc-per-node 2 examples/pytorch/synchronize.py
  tutti train --ranks 2 --epochs 1
  sudo apt-get install -qy --no-install-recommends openmpi-bin
  scripts/run-mpi 2 tutti train --epochs 1 | grep 'bit-identical on 2 ranks'
  scripts/run-mpi 2 python examples/pytorch/ddp.py
}

step_conda() {
  eval "$(micromamba shell hook --shell bash)"
  # shellcheck disable=SC2016  # the quotes of Markdown
  eval "$(sed -n '/^```sh conda$/,/^```$/{/^```/!p}' docs/install.md)" | tee ~/log
  grep 'bit-identical on 4 ranks' ~/log
  grep 'bit-identical on 2 ranks' ~/log
}

step_conda-test() {
  micromamba run --name tutti true || micromamba create --yes --file environment.yml
  micromamba run --name tutti scripts/test
  micromamba run --name tutti scripts/test all
}

# Private namespaces ensure that no mount and no process outlives the command.
isolated() { unshare --mount --pid --fork --kill-child "$@"; }

# enter SYSTEM COMMAND…: uses pivot_root, because the kernel refuses user namespaces inside a chroot.
enter() {
  mount --bind "$1" "$1"
  cd "$1"
  mount -t proc proc proc
  mount --rbind /sys sys
  mount --rbind /dev dev
  mount -t tmpfs tmpfs dev/shm
  pivot_root . mnt
  umount --lazy /mnt
  "${@:2}"
  exit  # stops bash from replacing itself with the command: as process 1, it must reap orphans
}

# inside USER SCRIPT
inside() {
  isolated env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin "${variables[@]}" bash -ec "$(declare -f enter); enter \"\$@\"" enter "$system" \
    runuser -u "$1" -- bash -leo pipefail -c "$2"
}

# Sets `mirror`, and `variables` to the environment of all commands inside.
read_host_settings() {
  local name value
  # shellcheck disable=SC2016  # a placeholder of apt
  mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | grep -m 1 '^http' || true)}
  eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
  variables=(LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive "PIP_CERT=$certificates" "CONDA_SSL_VERIFY=$certificates")
  for name in {http,https,no}_proxy {HTTP,HTTPS,NO}_PROXY PIP_DEFAULT_TIMEOUT; do
    if [ -n "${!name:-}" ]; then variables+=("$name=${!name}"); fi
  done
  value=${PIP_INDEX_URL:-$(python3 -m pip config get global.index-url 2>/dev/null || true)}
  if [ -n "$value" ]; then variables+=("PIP_INDEX_URL=$value"); fi
}

create_system() {
  isolated env "${variables[@]}" debootstrap --variant=minbase --include=ca-certificates,git,sudo bookworm "$system" ${mirror:+"$mirror"}
  chmod 755 "$system"
  cp --remove-destination /etc/hosts /etc/resolv.conf "$system/etc/"
  cp "${SSL_CERT_FILE:-$certificates}" "$system/usr/local/share/ca-certificates/host.crt"
  printf '#!/bin/sh\nexit 101\n' >"$system/usr/sbin/policy-rc.d"  # packages must not start servers on the host's network
  chmod +x "$system/usr/sbin/policy-rc.d"
  inside root 'update-ca-certificates; apt-get update -q; useradd --create-home --shell /bin/bash user; git init -q /home/user/tutti'
}

certificates=/etc/ssl/certs/ca-certificates.crt
system='' deb='' wheel='' user=user steps=()
while [ $# -gt 0 ]; do
  case $1 in
    --keep) system=$(realpath -m "$2"); shift ;;
    --deb) deb=$(realpath -e "$2"); shift ;;
    --wheel) wheel=$(realpath -e "$2"); shift ;;
    --as-root) user=root ;;
    demo|test|all|pip|deb|wheel|conda|conda-test) steps+=("$1") ;;
    *) die "unknown argument '$1'; see the top of this file" ;;
  esac
  shift
done
[ ${#steps[@]} -gt 0 ] || die "name at least one step; see the top of this file"
if ! command -v debootstrap >/dev/null || ! isolated true; then
  echo "skipped: this test needs root and debootstrap (scripts/setup --package)"
  exit 77
fi
if ! command -v micromamba >/dev/null; then
  echo "skipped: this test needs micromamba"
  exit 77
fi
if [ -z "$system" ]; then
  system=$(mktemp -d /var/tmp/tutti-debian.XXXXXX)  # /tmp is often too small, or mounted with nodev
  trap 'rm -rf --one-file-system "$system"' EXIT
fi

read_host_settings
if [ ! -d "$system/home/user/tutti" ]; then
  [ -z "$(ls -A "$system" 2>/dev/null)" ] || die "$system is not empty, and has no complete system from an earlier run"
  create_system
fi
git -C "$root" bundle create -q "$system/tmp/tutti.bundle" HEAD
inside root "chown -R $user: /home/user/tutti"
inside $user 'cd /home/user/tutti; git fetch -q /tmp/tutti.bundle; git checkout -qf -B main FETCH_HEAD'

if [[ " ${steps[*]} " == *" deb "* ]]; then
  if [ -z "$deb" ]; then
    (cd "$root" && rm -f build-deb/*.deb && scripts/build deb && cpack --preset deb)
    deb=$(echo "$root"/build-deb/*.deb)
  fi
  cp "$deb" "$system/tmp/tutti.deb"
fi
if [[ " ${steps[*]} " == *" wheel "* ]]; then
  if [ -z "$wheel" ]; then wheel=$("$root/scripts/wheel" 3.11 2.16); fi  # Debian 12 has Python 3.11
  cp "$wheel" "$system/tmp/"
fi
cp "$(command -v micromamba)" "$system/usr/local/bin/"
for step in "${steps[@]}"; do
  rm -f "$system/etc/sudoers.d/user"
  if [[ $step != conda* ]]; then
    printf '%s\n' 'user ALL=(ALL) NOPASSWD: ALL' 'Defaults env_keep += "*_proxy DEBIAN_FRONTEND"' 'Defaults !fqdn' >"$system/etc/sudoers.d/user"
  fi
  if [[ $step =~ ^(demo|test|all|pip|deb)$ ]]; then inside root '[ -e /usr/local/bin/c++ ] || /home/user/tutti/.ci/toolchain'; fi
  begin=$SECONDS
  inside $user "$(declare -f timed quick_start "step_$step"); cd /home/user/tutti; set -x; step_$step" || die "$step failed after $((SECONDS - begin)) s"
  echo "== clean Debian: $step passed in $((SECONDS - begin)) s"
done
