# Everything that scripts/demo and scripts/test need, for users without root. See docs/install.md.
name: tutti
channels:
  - conda-forge
  - nodefaults
dependencies:
  - gxx=16
  - sysroot_linux-64=2.28  # so that the build also runs on nodes with RHEL 8; on ARM, use sysroot_linux-aarch64
  - binutils
  - cmake>=4.4
  - make
  - ninja
  - ccache
  - pkg-config
  - cli11
  - eigen=3.4  # the tests compare bits, which for recurrent models differ with Eigen 5
  - fmt
  - libhwy
  - nlohmann_json
  - openmpi
  - openssl
  - libcurl
  - xxhash
  - zlib
  - libutf8proc
  # For scripts/run-mpi and `tutti report`
  - procps-ng
  - python>=3.10
  - matplotlib-base
  # For the tests
  - catch2
  - etcd
  - git
  - numpy
  - pytest
  - pytest-timeout
