# Runs the same Makefile targets that developers run locally. The test jobs run them as root.
#
# This workflow has never run on GitHub. It has only been checked with actionlint and zizmor.
name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  workflow_dispatch: # for dependencies.yml
permissions: {}
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  arm64:
    name: make image on arm64
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Build the image and check that the agent can be imported
        run: make image

  make:
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - docs
          - test-all
          - fresh DEBIAN=13
          - faults SEED=179 RUNS=10
          - e2e
          - audit
    uses: ./.github/workflows/make.yml # zizmor: ignore[self-repository] (see release.yml)
    with:
      target: ${{ matrix.target }}

  python:
    permissions:
      contents: read
    uses: ./.github/workflows/make.yml # zizmor: ignore[self-repository] (see release.yml)
    with:
      target: demo test
      python: "3.15" # as in the image; the other jobs use .python-version
