# Runs the tests that take too long for every pull request, and a short version of each benchmark
# and long runner.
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
          - test-all ALL_CASES=1
          - fresh DEBIAN=12
          - fresh-user
          - faults RUNS=200
          - faults-check
          - e2e-all
          - e2e PROVIDER=minikube
          - conformance MODE=iptables
          - conformance MODE=nftables
          - bench-quick BENCH_ARGS=--all
          - failover-report REPORT_ARGS=--rollouts=2
          - fuzz TIME=120
          - kill KILLS=20
          - flood
          - soak MINUTES=15 SERVICES=500
          - soak MINUTES=15 SERVICES=500 BACKEND=nftables FAILING=1
          - vm VM_TESTS=tests/extended/kernel/proxy/test_sctp.py
    uses: ./.github/workflows/make.yml # zizmor: ignore[self-repository] (see release.yml)
    with:
      target: ${{ matrix.target }}
