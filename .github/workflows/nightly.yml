# Runs the tests that take too long for every pull request.
#
# This workflow has never run on GitHub. It has only been checked with actionlint and zizmor.
name: Nightly
on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:
permissions: {}
concurrency:
  group: nightly
  cancel-in-progress: false

jobs:
  make:
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-all ALL_STATES=1
          - fresh DEBIAN=12
          - fresh-user
          - faults RUNS=200
          - faults-check
          - e2e-all
          - e2e PROVIDER=minikube
          - conformance MODE=iptables
          - conformance MODE=nftables
    uses: ./.github/workflows/make.yml # zizmor: ignore[self-repository] (see release.yml)
    with:
      target: ${{ matrix.target }}
