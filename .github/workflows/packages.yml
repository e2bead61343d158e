# Builds the release artifacts, and publishes nothing. Checked with actionlint, but not yet run on a hosted service.
name: packages

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: PATH=$PATH:$CONDA/bin scripts/wheel 3.11 2.16
      - run: |
          pip install 'torch==2.16.*' build-wheel/*.whl
          torchrun --standalone --nproc-per-node 2 examples/pytorch/synchronize.py
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: build-wheel/*.whl
          if-no-files-found: error

  deb:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: debian:12
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git python3-venv
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/toolchain
      - run: scripts/setup
      - run: scripts/build deb
      - run: cpack --preset deb
      - run: apt-get install -y ./build-deb/tutti_*.deb
      - run: tests/package/use_installed.sh /usr examples preload
      - uses: actions/upload-artifact@v4
        with:
          name: deb
          path: build-deb/*.deb
          if-no-files-found: error

  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: debian:12
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git python3-venv
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/toolchain
      - run: scripts/site
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: build-site/
          if-no-files-found: error
