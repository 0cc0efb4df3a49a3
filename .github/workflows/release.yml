# Builds a draft release from a tag. docs/internals/releasing.md lists the variables and the secret that it needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    environment: release
    container:
      image: rust:1.100.1-bookworm
      # The tests of the release create namespaces.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # For the corrected commit date in the version of the packages.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Check the tag and the PGO profile
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          tag="v$(packaging/identity release)"
          [ "$GITHUB_REF_NAME" = "$tag" ] || { echo "Cargo.toml has $tag, not $GITHUB_REF_NAME" >&2; exit 1; }
          profile=$(packaging/profile status)
          [ "$profile" = current ] || echo "::warning::The PGO profile is $profile"
          packaging/deps dist
      - name: Import the signing key
        env:
          RELEASE_SECRET_KEY: ${{ secrets.RELEASE_SECRET_KEY }}
        run: printenv RELEASE_SECRET_KEY | gpg --batch --import
      - name: Build and test
        env:
          RELEASE_KEY: ${{ vars.RELEASE_KEY }}
          RELEASE_MAINTAINER: ${{ vars.RELEASE_MAINTAINER }}
          RELEASE_URL: ${{ vars.RELEASE_URL }}
          RELEASE_IMAGE: ${{ vars.RELEASE_IMAGE }}
        run: |
          make dist dist-test
          tar -C target/dist -czf target/dist/repository.tar.gz repository
          rm -r target/dist/repository
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
