# Compares this server with upstream's released programs every night: docs/internals/differential-testing.md and docs/internals/chaos.md.
name: Upstream

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  compare:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { job: diff, command: make diff ETCD="$RUNNER_TEMP/upstream/etcd" }
          - { job: chaos, command: make chaos OTHER="$RUNNER_TEMP/upstream/etcd" SECONDS=1200 }
    name: ${{ matrix.job }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100.1-bookworm
      # For the namespaces and loop devices of `make chaos`, as in chaos.yml.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/go.mod
          cache-dependency-path: tests/go.sum
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Download and verify upstream's release
        env:
          RELEASES: https://github.com/etcd-io/etcd/releases/download
        run: |
          version=v$(packaging/identity compatible)
          archive=etcd-$version-linux-amd64.tar.gz
          mkdir "$RUNNER_TEMP/upstream"
          cd "$RUNNER_TEMP/upstream"
          curl --fail --silent --show-error --location --retry 5 --remote-name "$RELEASES/$version/$archive"
          curl --fail --silent --show-error --location --retry 5 --remote-name "$RELEASES/$version/SHA256SUMS"
          # Also fails if the archive is not listed.
          sha256sum --check --ignore-missing SHA256SUMS
          tar --extract --no-same-owner --strip-components=1 --file "$archive"
          ./etcd --version
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: upstream-${{ matrix.job }}
          path: target/${{ matrix.job }}
