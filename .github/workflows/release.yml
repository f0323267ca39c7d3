# Builds, tests and publishes the release files for a tag. docs/internals/releasing.md describes the steps.
name: Release

on:
  push:
    tags: ["v*"]
  # A manual run builds and tests everything, and publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: git config --system safe.directory "$GITHUB_WORKSPACE"
      - run: packaging/release-notes "$GITHUB_REF_NAME"
        if: github.event_name == 'push'
      - run: packaging/tools
      - run: packaging/dist
      - run: tests/dist/run target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: linux
          path: target/packages/*
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: packaging/dist-client
      - run: tests/dist/run target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: macos
          path: target/packages/*.tar.gz
          if-no-files-found: error

  publish:
    if: github.event_name == 'push'
    needs: [ci, linux, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: target/packages
          merge-multiple: true
      - run: packaging/publish "$GITHUB_REF_NAME" target/packages
        env:
          GH_TOKEN: ${{ github.token }}
