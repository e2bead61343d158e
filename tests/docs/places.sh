# Prepares the place that each kind of block needs, for pages_test.sh. It is sourced in the copy of the source.
# shellcheck shell=bash disable=SC2154,SC2034  # it shares variables with pages_test.sh
torch=${XDG_CACHE_HOME:-$HOME/.cache}/tutti/torch
launcher=()  # comes before the shell that runs a block

skip() { echo "skipped: $*"; exit 77; }

link_build() {
  mkdir build
  ln -s "$build"/* build/
}

# install_packages OPTIONS…: runs scripts/setup. Other systems than Debian and Ubuntu need these packages beforehand.
install_packages() {
  if command -v apt-get >/dev/null; then scripts/setup "$@" || exit 1; fi
}

prepare_quick() {
  block_limit=180
  link_build
}

prepare_long() {
  block_limit=1800
  install_packages --data --frameworks
  link_build
  export PYTHON=$torch/bin/python
}

prepare_gpu() {
  block_limit=3600
  nvidia-smi -L 2>/dev/null | grep -q GPU || skip "this machine has no GPU"
}

# Four hosts node1 to node4 with Slurm and ssh, and the file `hosts` for mpirun. Blocks run on node1.
prepare_cluster() {
  block_limit=1800
  hosts=${TUTTI_TEST_HOSTS:?docs_test.py makes the hosts, and names their folder in this variable}
  install_packages --data --slurm --torch
  link_build
  printf 'node%s slots=2\n' 1 2 3 4 >hosts
  printf '#!/bin/sh\nexec "%s" "$@"\n' "$hosts/agent" >.bin/ssh
  printf '#!/bin/sh\nexec "%s" "$@"\n' "$torch/bin/python" >.bin/python  # another python in PATH may have no PyTorch
  chmod +x .bin/ssh .bin/python
  export PATH=$PATH:$torch/bin SBATCH_WAIT=1  # sbatch then ends with the job, and with its exit status
  launcher=("$hosts/on" node1)

  # shellcheck source=tests/support/slurm.sh
  source "$source/tests/support/slurm.sh"
  chmod 755 .  # for the user munge
  clean_up=(stop_slurm "${clean_up[@]}")
  start_slurm "$work/.slurm" node{1..4} || { echo "Slurm does not start:"; tail -n 20 .slurm/log/*; exit 1; }
}

on_host() { on_simulated_host "$@"; }
address_of() { echo "10.94.0.${1#node}"; }

# A fresh clone, in which nothing is built.
prepare_build() {
  block_limit=14400
  install_packages --torch --lint
  git init -q -b main && git add -A && git -c user.name=test -c user.email=test@localhost commit -q -m "The source" || exit 1

  # These blocks call scripts/test and .ci/run, whose tests include this one. So they configure, build and select tests as
  # usual, but of the selected tests ctest runs only the first.
  cat >.bin/ctest <<TEXT
#!/usr/bin/env bash
first=\$("$(command -v ctest)" "\$@" --show-only | sed -n 's/^ *Test *#[0-9]*: //p' | head -n 1)
exec "$(command -v ctest)" "\$@" -R "^\$first\\\$"
TEXT
  chmod +x .bin/ctest

  # The reader's environment with PyTorch. It refers to the packages of scripts/setup, so that pip does not change those.
  "$torch/bin/python" -m venv .venv || exit 1
  echo "$torch"/lib/python*/site-packages >"$(echo .venv/lib/python*/site-packages)/torch.pth"
  sed "1s|.*|#!$work/.venv/bin/python|" "$torch/bin/torchrun" >.venv/bin/torchrun
  chmod +x .venv/bin/torchrun

  # HOME is about to change, but ccache, pip and scripts/setup should keep their files.
  mkdir -p "$work/.home/.config"
  for tool in ccache pip; do ln -sfn "${XDG_CONFIG_HOME:-$HOME/.config}/$tool" "$work/.home/.config/$tool"; done
  cache=${XDG_CACHE_HOME:-$HOME/.cache}
}
