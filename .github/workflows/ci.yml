name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need root on Debian 12. They run Docker, which needs cgroups, and a directory that is no overlay.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      volumes: [/tmp]
    steps:
      - uses: actions/checkout@v7
        with:
          # The last release is built from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run
