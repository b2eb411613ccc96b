name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # release.yml runs these tests too.

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.15-bookworm # .ci/install uses Debian's packages.
      options: --init --shm-size=6g # The tests orphan processes, and keep their files in memory.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests run earlier releases.
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/cache@v5
        with:
          path: .mypy_cache
          key: mypy-${{ github.sha }}
          restore-keys: mypy-
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
