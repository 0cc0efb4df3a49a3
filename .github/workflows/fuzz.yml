# Fuzzes every decoder each week. fuzz/README.md says what to do with a crash.
name: Fuzz

on:
  schedule:
    - cron: "7 5 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install nightly --profile minimal
      - run: make fuzz
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: crashes
          path: fuzz/artifacts
