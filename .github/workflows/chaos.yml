# Injects faults every night, with a new seed. docs/chaos.md says what it checks and how to repeat a failure.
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
      image: rust:1.95.0-bookworm
      # Members get their own namespaces and loop devices. The host creates the latter on demand, in its own /dev.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/chaos/go.mod
          cache-dependency-path: tests/chaos/go.sum
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Build upstream etcd
        if: matrix.cluster == 'mixed'
        # `go install` refuses etcd's modules, because they have replace directives.
        run: |
          cd "$(mktemp -d)"
          go mod init upstream
          go get go.etcd.io/etcd/server/v3@v3.7.1
          go build -o /usr/local/bin/upstream-etcd go.etcd.io/etcd/server/v3
          echo OTHER=/usr/local/bin/upstream-etcd >>"$GITHUB_ENV"
      - run: make chaos SECONDS=1200
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: chaos-${{ matrix.cluster }}
          path: target/chaos
