name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  check:
    if: github.event_name != 'schedule'
    strategy:
      fail-fast: false
      matrix:
        include:
          - { job: test, command: LINT=no .ci/run }
          - { job: lint, command: make lint }
    name: ${{ matrix.job }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: rust:1.100.1-bookworm
      # No test may be skipped, and some create namespaces or lock memory.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/go.mod
          cache-dependency-path: tests/go.sum
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # The builds of actions/setup-python are for the runner's Ubuntu, not for this container.
      - name: Install Python
        run: |
          micromamba create --quiet --yes --prefix /opt/python --override-channels --channel conda-forge "python=$(cat .python-version)" pip
          # The other programs there, such as openssl, must not hide Debian's.
          ln -s /opt/python/bin/python3 /usr/local/bin/python3
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.job }}
      - run: ${{ matrix.command }}

  advisories:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /home/runner/.local/bin/micromamba
          init-shell: none
      - run: make advisories
