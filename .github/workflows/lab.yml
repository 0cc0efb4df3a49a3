# Builds the packages every night, and follows the manual with them on booted machines: docs/internals/testing.md.
name: Lab

on:
  schedule:
    - cron: "37 0 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:1.100.1-bookworm
    outputs:
      parts: ${{ steps.parts.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make packages
      - id: parts
        run: echo "parts=$(tests/lab/run parts | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages
          retention-days: 1

  lab:
    needs: packages
    strategy:
      fail-fast: false
      matrix:
        root: [bookworm, trixie]
        part: ${{ fromJSON(needs.packages.outputs.parts) }}
        # It boots no machine.
        exclude:
          - { root: trixie, part: reproducible }
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100.1-bookworm
      # The machines get their own namespaces, cgroups and loop devices.
      options: --privileged --init --cgroupns=host --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: target/packages
      - run: make lab-test ROOTS=${{ matrix.root }} PART=${{ matrix.part }}
