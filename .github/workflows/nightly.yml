# Runs the tests that CI omits. Each part of `just nightly` is a job, since together they exceed a job's time limit.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(.ci/nightly list | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  nightly:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The same machine as in ci.yml.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      volumes: [/tmp]
    steps:
      - uses: actions/checkout@v7
        with:
          # The releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - uses: extractions/setup-just@v3
      - run: just nightly "$PART"
        env:
          PART: ${{ matrix.part }}
