# Run "make help" for a list of targets. Except for those for kind and the image, each target
# installs its own dependencies: system packages with apt, and everything else in .venv and .tools.
BACKEND ?=
PYTEST_ARGS ?=
BENCH_ARGS ?=
PROVIDER ?= kind
TESTS ?=
MODE ?= iptables
DEBIAN ?= 12 13
TARGETS ?= demo test
KILLS ?= 200
MINUTES ?= 60
SERVICES ?= 2000
RECONNECTS ?= 0
TIME ?= 60
RUNS ?= 20
KIND_CLUSTER ?= onenth
KIND_NODE_IMAGE ?=
DOCKER_BUILD_ARGS ?=
REPOSITORY ?= example/onenth
IMAGE_REPOSITORY ?= $(error set IMAGE_REPOSITORY to the image's name in your registry)
VM_TESTS ?= $(addprefix tests/extended/kernel/,proxy/test_conntrack_module.py \
  failover/test_refusals.py migration/test_takeover.py \
  linux/test_conntrack.py linux/test_testbed.py proxy/test_sctp.py proxy/test_affinity.py) \
  -k 'ipvs_mode or virtual_servers or nft-ipvs or sctp or all_protocols or flowtable \
  or nftables-second_syn or nftables-nudge or nftables-third_syn or nftables-unresponsive_alternate \
  or outgrow or handover or returning or destroyed or conntrack_module'
BIN := .venv/bin
# Many tests spend their time waiting for a timeout, so it takes eight workers to keep two cores
# busy. Each file stays on one worker, which builds its fixtures once. tests/support/sampling.py
# orders the files.
WORKERS ?= 8
PARALLEL = -n $(WORKERS) --dist loadfile --no-loadscope-reorder
PYTEST = $(BIN)/python -m pytest $(PARALLEL)
# The tests use the Kubernetes release in .kubernetes-version, unless KUBERNETES_VERSION names
# another. KUBERNETES_BIN is a directory whose binaries take the place of conda-forge's.
export KUBERNETES_VERSION KUBERNETES_BIN
export PATH := $(KUBERNETES_BIN:%=%:)$(CURDIR)/.tools/bin:$(PATH)
# Allow bytecode caching, or every agent that a test or benchmark starts would recompile its
# modules.
export PYTHONDONTWRITEBYTECODE =
VERSION := $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' agent/__init__.py)
COMMIT = $(shell python3 -B -c 'from agent.build import commit; print(commit())')
# Unlike the version, this tag differs for each build.
TAG = $(VERSION)-$(or $(COMMIT),$(error python3 is needed to identify the build))

KIND_SCRIPT = KIND_CLUSTER="$(KIND_CLUSTER)" KIND_NODE_IMAGE="$(KIND_NODE_IMAGE)" \
  IMAGE=onenth:$(VERSION) MAKE="$(MAKE)" hack/kind.sh

.PHONY: help kind kind-delete plugin docs setup demo test test-all coverage fresh fresh-user kill fuzz faults faults-check soak flood vm e2e e2e-all conformance failover-report bench bench-quick image push tag release install-yaml pictures lock lint audit format clean

help:
	@sed -nE -e 's/^##@ (.*)/\n\1/p' -e 's/^([a-z0-9-]+):[^#]*## /  \1\t/p' $(MAKEFILE_LIST) | expand -t 16

##@ Start here

kind: ## create a kind cluster that runs onenth (needs Docker, kind and kubectl; KIND_CLUSTER=name)
	@$(KIND_SCRIPT) create

kind-delete: ## delete the cluster created by make kind
	@$(KIND_SCRIPT) delete

plugin: ## install or update the kubectl plugin in ~/.local/bin (needs no C compiler)
	@hack/setup.sh plugin

test: WORKERS = 5 # these tests wait less
test: ## run the unit tests, and send real packets in network namespaces (TESTS=paths for a subset)
	@hack/setup.sh test
	@hack/userns.sh $(PYTEST) $(TESTS) $(PYTEST_ARGS)

lint: ## check types, imports, style, spelling, cited paths and security
	@hack/setup.sh lint
	@$(BIN)/ruff check .
	@$(BIN)/ruff check --quiet --preview --select PLC2701 .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-cache
	@$(BIN)/codespell
	@$(BIN)/python hack/cited_paths.py
	@$(BIN)/zizmor --offline --quiet .github
	@if command -v actionlint >/dev/null; then actionlint; fi
	@if command -v shellcheck >/dev/null; then shellcheck hack/*.sh deploy/*.sh deploy/systemd/onenth-load-firewall .ci/run; fi

format: ## format the code with ruff
	@hack/setup.sh lint
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

docs: ## build the documentation in build/site, and check links and anchors
	@hack/setup.sh docs
	@rm -rf build/site
	@$(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env --conf-dir docs --doctree-dir build/doctrees . build/site
	@cp build/site/README.html build/site/index.html
	@echo "open build/site/index.html"

demo: ## run onenth in a small cluster simulated with network namespaces (BACKEND=legacy|nft)
	@hack/setup.sh run
	@hack/userns.sh $(BIN)/onenth demo $(BACKEND:%=--backend %)

##@ Longer tests and measurements

test-all: ## also run tests/extended, which needs kube-proxy, kube-apiserver, Helm and a browser (TESTS=paths, ALL_CASES=1)
	@hack/setup.sh test-all
	@$(PYTEST) $(or $(TESTS),tests) $(PYTEST_ARGS)

coverage: ## measure the branch coverage of agent/, including child processes (TESTS=paths)
	@hack/setup.sh test-all
	@$(BIN)/coverage erase
	@ALL_CASES=1 $(BIN)/coverage run -m pytest $(PARALLEL) $(or $(TESTS),tests) $(PYTEST_ARGS)
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage html --quiet
	@$(BIN)/coverage report
	@echo "open build/coverage/html/index.html"

fresh: ## run make targets on a fresh, minimal Debian (DEBIAN="12 13", TARGETS="demo test", PYTHON_VERSION; needs root)
	@hack/setup.sh fresh
	@for release in $(DEBIAN); do hack/fresh.sh $$release "make $(TARGETS)" || exit; done

fresh-user: ## check that a user without root or apt can lint, test and run the demo on Debian 13 (needs root)
	@hack/setup.sh fresh
	@hack/fresh.sh 13 hack/without-root.sh

# Fail if a required binary is missing. Otherwise, every test would be skipped and the target would
# succeed.
e2e e2e-all conformance: export REQUIRE_PROGRAMS = 1

e2e: ## test the image on a new kind cluster (PROVIDER=kind|minikube|external, TESTS=files)
	@hack/setup.sh e2e
	@$(BIN)/python -m pytest $(or $(TESTS),e2e --ignore e2e/extended) -p no:randomly --durations 10 \
	  --provider $(PROVIDER) $(FAILOVER:%=--failover %) $(PYTEST_ARGS)

e2e-all: ## like make e2e, but also run the longer scenarios in e2e/extended
	@$(MAKE) --no-print-directory e2e TESTS=e2e

conformance: ## run the upstream Service tests on kind (needs e2e.test in PATH; MODE=iptables|nftables, FAILOVER=none|retry|eject|full)
	@hack/setup.sh e2e
	@$(BIN)/python -m pytest e2e/test_conformance.py --capture no --proxy-mode $(MODE) $(FAILOVER:%=--failover %) $(PYTEST_ARGS)

failover-report: ## compare failed requests under kube-proxy and onenth on kind (SCENARIOS=names, REPORT_ARGS=--help)
	@hack/setup.sh failover-report
	@$(BIN)/python -m e2e.failover_report $(SCENARIOS) $(REPORT_ARGS)

faults: ## inject random faults into a running agent (SEED=n reproduces a run; RUNS=n; needs root)
	@hack/setup.sh test-all
	@$(BIN)/python -m tests.long.faults --runs $(RUNS) $(if $(SEED),--seed $(SEED)) $(FAULTS_ARGS)

faults-check: ## check that make faults catches a deliberately broken agent (needs root)
	@hack/setup.sh test-all
	@$(BIN)/python -m tests.long.faults.broken

kill: ## repeatedly kill the agent during a full sync while traffic flows (KILLS=200; needs root)
	@hack/setup.sh test-all
	@ONENTH_KILLS=$(KILLS) $(BIN)/python -m pytest -n 2 tests/extended/kernel/daemon/test_kill.py $(PYTEST_ARGS)

soak: ## check for resource leaks under churn (BACKEND=nft|legacy|nftables, MINUTES=60, SERVICES, RECONNECTS, FAILING=1; needs root)
	@hack/setup.sh test-all
	@$(BIN)/python -m tests.long.soak $(BACKEND:%=--backend %) --services $(SERVICES) \
	  --minutes $(MINUTES) --reconnects $(RECONNECTS) $(if $(FAILING),--failing)

flood: ## measure sync and health check latency while the agent's ports are flooded (BACKEND=nft|legacy|nftables; needs root)
	@hack/setup.sh test-all
	@$(BIN)/python -m tests.long.soak.flood $(BACKEND:%=--backend %)

vm: ## run conntrack, IPVS, SCTP, flowtable, affinity and failover tests on Debian 12's kernel in QEMU (VM_TESTS=pytest arguments, BLOCKED_MODULES=names)
	@hack/setup.sh vm
	@hack/vm.sh $(VM_TESTS) $(PYTEST_ARGS)

fuzz: ## fuzz the decoders, load generated Services into the kernel, then send extreme objects through kube-apiserver (TIME=60 seconds; needs root)
	@hack/setup.sh fuzz
	@$(BIN)/python -m tests.extended.proxy.grammar.fuzz -max_total_time=$(TIME) $(FUZZ_ARGS)
	@$(BIN)/python -m tests.long.isolation --seconds $(TIME) $(SEED:%=--seed %) $(BACKEND:%=--backend %)
	@ALL_EXTREMES=1 $(BIN)/python -m pytest tests/extended/kernel/proxy/test_hostile_tenant.py $(PYTEST_ARGS)

bench: ## benchmark CPU time, memory and latency with up to 10,000 Services (needs root)
	@hack/setup.sh test-all
	@$(BIN)/python -m bench $(BENCH_ARGS)

bench-quick: ## benchmark with 1,000 Services, in a few minutes (needs root)
	@hack/setup.sh test-all
	@$(BIN)/python -m bench --quick $(BENCH_ARGS)

##@ Generated files, releases and maintenance

install-yaml: ## regenerate the plain manifests and the dashboard after changing the chart, a setting or the version
	@hack/setup.sh test-all
	@$(BIN)/python hack/dashboard.py
	@hack/install-yaml.sh

pictures: ## regenerate the terminal screenshots, diagrams and failover chart in docs/pictures (needs root)
	@hack/setup.sh test-all
	@command -v dot >/dev/null || apt-get install --yes --no-install-recommends graphviz
	@for source in docs/pictures/*.dot; do dot -Tsvg $$source -o $${source%.dot}.svg; done
	@$(BIN)/python hack/pictures.py

# Attestations are disabled because kind can't load an image that has them.
image: ## build the image with Docker (DOCKER_BUILD_ARGS)
	@BUILDX_NO_DEFAULT_ATTESTATIONS=1 docker build $(DOCKER_BUILD_ARGS) \
	  --tag onenth:$(VERSION) --build-arg VERSION=$(VERSION) --build-arg REVISION=$(COMMIT) .

push: image ## build the image, and push it with a tag of its own (IMAGE_REPOSITORY=registry.example/onenth)
	@docker tag onenth:$(VERSION) $(IMAGE_REPOSITORY):$(TAG)
	@docker push $(IMAGE_REPOSITORY):$(TAG)

tag: ## print the tag that make push gives this build
	@echo $(TAG)

release: ## build the wheel, manifests and Helm chart in dist/ for a GitHub repository (REPOSITORY=owner/name)
	@hack/setup.sh test-all
	@hack/release.sh $(REPOSITORY)

lock: ## upgrade requirements.lock to the latest versions
	@hack/lock.sh --upgrade

audit: ## check the locked dependencies for known vulnerabilities
	@hack/setup.sh audit
	@$(BIN)/pip-audit --strict --disable-pip --require-hashes --requirement requirements.lock

setup: ## install the development and test dependencies
	@hack/setup.sh test-all

clean: ## remove .venv, .tools, caches and build output
	@rm -rf .venv .tools .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist e2e-artifacts
