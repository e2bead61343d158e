# Checked with actionlint, but not yet run on a hosted service.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:12
      # The tests create network namespaces, kill processes that init must reap, and use shared memory.
      options: --privileged --init --shm-size=4g
    env:
      CCACHE_DIR: /var/cache/ccache
      CCACHE_MAXSIZE: 2G
      PIP_NO_CACHE_DIR: "1"
    steps:
      - name: Install git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # scripts/lint needs the history to tell which files are new
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: |
            ${{ env.CCACHE_DIR }}
            ~/.cache/tutti/clang-tidy
          key: ccache-${{ github.sha }}
          restore-keys: ccache-
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/toolchain
      - run: .ci/run
