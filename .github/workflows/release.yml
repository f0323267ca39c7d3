# Builds, tests and publishes the release files for a tag. docs/internals/releasing.md describes the recipes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: extractions/setup-just@v3
      - run: just release-notes "$GITHUB_REF_NAME"
      - run: just dist-tools
      - run: just dist
      - run: just test-dist
      - uses: actions/upload-artifact@v4
        with:
          name: linux
          path: target/packages/*
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: extractions/setup-just@v3
      - run: just dist-client
      - run: just test-dist
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/packages/*.tar.gz
          if-no-files-found: error

  publish:
    needs: [ci, linux, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: extractions/setup-just@v3
      - uses: actions/download-artifact@v5
        with:
          path: target/packages
          merge-multiple: true
      - run: just publish "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
