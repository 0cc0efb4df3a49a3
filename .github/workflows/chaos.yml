# Injects faults every night, with a new seed. docs/internals/chaos.md says what it checks and how to repeat a failure.
name: Chaos

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  chaos:
    strategy:
      fail-fast: false
      matrix:
        cluster: [alone, mixed]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100.1-bookworm
      # Members get their own namespaces and loop devices. The host creates the latter on demand, in its own /dev.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/go.mod
          cache-dependency-path: tests/go.sum
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Build release 0.7.0
        if: matrix.cluster == 'mixed'
        run: |
          git worktree add --detach "$RUNNER_TEMP/release" e7c3399c
          make -C "$RUNNER_TEMP/release" deps
          cargo install --locked --path "$RUNNER_TEMP/release" --bin etcd --root "$RUNNER_TEMP/other"
          echo "OTHER=$RUNNER_TEMP/other/bin/etcd" >>"$GITHUB_ENV"
      - run: make chaos SECONDS=1200
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: chaos-${{ matrix.cluster }}
          path: target/chaos
