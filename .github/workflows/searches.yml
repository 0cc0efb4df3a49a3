# The long versions of the searches that `make test` samples. docs/internals/testing.md says how to replay a failure.
name: Searches

on:
  schedule:
    - cron: "47 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    strategy:
      fail-fast: false
      matrix:
        targets:
          - sim failovers SEEDS=5000
          - sim failovers WITNESS=1
          - witness-model
          - workloads
          - archive-sim SEEDS=200
          - operator
          - samples
          - syscalls
          - power-cuts bit-flips
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100.1-bookworm
      # Some tests create namespaces or install seccomp filters.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make ${{ matrix.targets }}
