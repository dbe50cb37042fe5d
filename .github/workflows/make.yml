# Runs one Makefile target as root. The CI and Nightly workflows call this for each of their targets.
#
# This workflow has never run on GitHub. It has only been checked with actionlint and zizmor.
name: make
on:
  workflow_call:
    inputs:
      target:
        description: A target, followed by any variables, such as "faults RUNS=10"
        type: string
        required: true
      python:
        description: A Python version to use instead of the one in .python-version
        type: string
        default: ""
permissions: {}

jobs:
  make:
    name: make ${{ inputs.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # the upgrade tests run earlier commits
          persist-credentials: false
      - name: Load the iptables kernel modules
        run: sudo modprobe -a ip_tables ip6_tables iptable_nat ip6table_nat iptable_filter ip6table_filter
      - name: Install Debian's keys, for the packages that hack/setup.sh downloads
        run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - name: Let the tests that drop root's capabilities read the checkout
        run: chmod o+x "$HOME" # the runner's home directory has mode 0750
      - uses: ./.github/actions/python # zizmor: ignore[self-repository] (see release.yml)
        with:
          version: ${{ inputs.python }}
      - name: Download minikube
        if: contains(inputs.target, 'PROVIDER=minikube')
        working-directory: ${{ runner.temp }}
        env:
          URL: https://github.com/kubernetes/minikube/releases/download/v1.38.1/minikube-linux-amd64
        run: |
          curl --fail --location --output minikube "$URL"
          echo "$(curl --fail --location "$URL.sha256")  minikube" | sha256sum --check
          sudo install minikube /usr/local/bin
      - name: Download Kubernetes' e2e tests
        if: startsWith(inputs.target, 'conformance')
        working-directory: ${{ runner.temp }}
        run: |
          URL="https://dl.k8s.io/v$(<"$GITHUB_WORKSPACE/.kubernetes-version")/kubernetes-test-linux-amd64.tar.gz"
          curl --fail --location --output tests.tar.gz "$URL"
          echo "$(curl --fail --location "$URL.sha256")  tests.tar.gz" | sha256sum --check
          sudo tar --extract --file tests.tar.gz --directory /usr/local/bin --strip-components 3 \
            kubernetes/test/bin/{e2e.test,ginkgo}
      - name: Download the Kubernetes binaries
        if: startsWith(inputs.target, 'test-all')
        working-directory: ${{ runner.temp }}
        run: |
          URL="https://dl.k8s.io/v$(<"$GITHUB_WORKSPACE/.kubernetes-version")/kubernetes-server-linux-amd64.tar.gz"
          curl --fail --location --output server.tar.gz "$URL"
          echo "$(curl --fail --location "$URL.sha256")  server.tar.gz" | sha256sum --check
          tar --extract --file server.tar.gz kubernetes/server/bin
      - name: make
        env:
          TARGET: ${{ inputs.target }}
          KUBERNETES_BIN: ${{ startsWith(inputs.target, 'test-all') && format('{0}/kubernetes/server/bin', runner.temp) || '' }}
        run: |
          read -ra arguments <<<"$TARGET"
          # Without MINIKUBE_FORCE, minikube's Docker driver refuses to run as root.
          sudo --preserve-env=CI,KUBERNETES_BIN env PATH="$PATH" MINIKUBE_FORCE=true REQUIRE_PROGRAMS=1 make "${arguments[@]}"
