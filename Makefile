# Requires make and Python 3.11 or newer. CONTRIBUTING.md lists the additional tools for `make test-all`.
SHELL := /bin/sh
.DEFAULT_GOAL := help

VENV := .venv
BIN := $(VENV)/bin
RUNTIME_STAMP := $(VENV)/.runtime-installed
PROJECT_STAMP := $(VENV)/.project-installed
BUILD_TOOLS_STAMP := $(VENV)/.build-tools-installed
COMPILE_STAMP := $(VENV)/.compiled
DEV_STAMP := $(VENV)/.dev-installed
COLLECTION_STAMP := $(VENV)/.tests-collected
BENCH_STAMP := $(VENV)/.bench-installed
FUZZ_STAMP := $(VENV)/.fuzz-installed
CLASSPATH := build/jvm-classpath.txt
# The jars of the previous Kafka release, which must be able to run on directories at its feature levels.
PREVIOUS_KAFKA_VERSION := 4.3.1
PREVIOUS_CLASSPATH := build/jvm-classpath-previous.txt
REGISTRY_CLASSPATH := build/jvm-classpath-registry.txt
JVM_CLASSES := build/jvm-classes.jsa
SEAWEEDFS_VERSION := 4.18
SEAWEEDFS_STAMP := build/seaweedfs/.installed-$(SEAWEEDFS_VERSION)
HELM_VERSION := 4.2.0
HELM_STAMP := build/helm/.installed-$(HELM_VERSION)
KUBERNETES_VERSION := 1.34.3
KUBERNETES_STAMP := build/kubernetes/.installed-$(KUBERNETES_VERSION)
UV_VERSION := 0.13.15
UV := build/uv-$(UV_VERSION)/bin/uv
LOWEST_VENV := build/lowest
LOWEST_STAMP := $(LOWEST_VENV)/.installed

# The first supported interpreter on PATH. Override with `make PYTHON=/path/to/python3.12 setup`.
PYTHON ?= $(shell for p in python3 python3.14 python3.13 python3.12 python3.11; do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1 && { echo $$p; break; }; done)
PIP := $(BIN)/python -m pip --disable-pip-version-check
# The hash seed determines the order of sets of strings, and so the order of events in a simulation.
PYTEST := PYTHONHASHSEED=$${SEED:-0} $(BIN)/python -m pytest
T ?= tests
# Tests spend much of their time waiting for brokers and timers, so use more workers than cores.
WORKERS ?= 5
PARALLEL := -n $(WORKERS)
# Markers of the tests that `make test` omits.
EXTENDED := slow or jvm or browser or image or external
PURE_FILES := $$(grep -rl --include='*.py' mark.pure tests)
# The part of `make test-cluster` that `make test-extended` includes: every client, groups and transactions.
# It uses fewer workers, because each one starts its own cluster.
CLUSTER_SAMPLE := $(foreach name,aiokafka confluent_kafka java_tools java_transactions kafka_python kcat \
	verifiable_clients,tests/conformance/test_$(name).py) \
	'tests/conformance/test_secure_clients.py::test_round_trip[franz-go-SCRAM-SHA-256]'
# The default selection of `make test-lowest`, which uses every runtime dependency.
LOWEST_SAMPLE := $(addprefix tests/unit/protocol/,codec/test_schema.py records/test_compression.py records/test_crc.py) \
	tests/unit/broker/schemas/formats \
	$(addprefix tests/unit/broker/,api/telemetry/test_otlp.py api/telemetry/test_subscriptions.py \
		coordinator/group/consumer/test_metadata_hash.py monitoring/metrics/test_exposition.py \
		security/test_oauth.py security/test_principal.py security/test_tls.py tools/cli/test_progress.py) \
	tests/integration/test_http_security.py tests/integration/cluster/test_write_path.py
ROUNDS ?= 1
PACKAGES := broker protocol storage config src
BUILDER ?= docker
VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)

# Cache bytecode: the tests start hundreds of processes.
unexport PYTHONDONTWRITEBYTECODE

ifdef PURE
export ODRADEK_PURE := 1
endif

.PHONY: help run setup dev compile fmt lint test test-one test-extended test-all soak coverage jvm bench \
	simulate fuzz soak-resources soak-cluster loadgen rdkafka-produce matplotlib run-cluster test-cluster seaweedfs docs image clean \
	test-upgrade record-migrations test-lowest lock compare-kafka helm kubernetes dist

help:
	@echo "make run [ARGS=...]    start the broker on 127.0.0.1:9092, with its data in ./data"
	@echo "make run-cluster       start PostgreSQL and three brokers, with their data in ./data-cluster"
	@echo "make setup             create $(VENV) with the odradek command and compile the performance-critical modules"
	@echo "make dev               install the development tools"
	@echo "make compile           recompile the performance-critical modules that an edit has affected"
	@echo "make fmt               format the code and apply automatic fixes"
	@echo "make lint              check formatting, lint rules, types and import contracts"
	@echo "make test              run the tests that need only Python (about 5 minutes)"
	@echo "make test-one T=...    run one directory, file or test without compiling; SEED=... sets the seed"
	@echo "make test-extended     run the slow tests and those that need Java, Chromium, root or other tools"
	@echo "make test-cluster      run all stock-client conformance tests against three brokers"
	@echo "make test-upgrade      upgrade three brokers of the previous release under load; needs the Git history"
	@echo "make test-lowest       run a sample of the tests, or T=..., with the lowest versions that pyproject.toml allows"
	@echo "make compare-kafka     compare APIs, schemas, error codes, configs and features with Kafka's; KAFKA=... sets its version"
	@echo "make lock              regenerate the image's lock files after changing a dependency"
	@echo "make record-migrations record the checksums of the cluster's schema migrations after adding one"
	@echo "make seaweedfs         install the S3 server for the tiered storage tests from conda-forge"
	@echo "make helm kubernetes   install Helm for the chart tests, and a control plane for FULL=1, from conda-forge"
	@echo "make test-all          run test and test-extended with every sweep at its full size"
	@echo "make soak [ROUNDS=n]   run the randomised tests and the simulator with new random seeds"
	@echo "make simulate [SEED=n] run the deterministic simulation with one seed, or with 20 new ones (see ARGS=--help)"
	@echo "make soak-resources    check memory and descriptors for leaks under churn (30 minutes; see ARGS=--help)"
	@echo "make soak-cluster      check a cluster for anomalies and growth under 500 faults (see ARGS=--help)"
	@echo "make fuzz [ARGS=...]   fuzz the decoders and a live broker (about 2 minutes; see ARGS=--help)"
	@echo "make coverage [T=...]  measure the branch coverage of the Python and browser tests in build/coverage/index.html"
	@echo "make bench [SUITE=...] run a benchmark suite; ARGS=--help lists the suites and the options"
	@echo "make docs              regenerate the reference pages and dashboards, and build the site"
	@echo "make dist              build and test the sdist and the wheels in dist/; PYTHONS=... selects the interpreters"
	@echo "make image             build the container image"
	@echo "make clean             remove $(VENV) and all build output, but keep ./data and ./data-cluster"
	@echo "Add PURE=1 to any target to use pure Python instead of the compiled modules."
	@echo "Add FULL=1 to any test target to run sweeps at their full size instead of a fixed sample."

# --- set-up ---------------------------------------------------------------------------------------------------------

# Recreate the environment when a lock file changes, so that no unpinned package remains.
$(RUNTIME_STAMP): requirements/runtime.lock requirements/build.lock
	@test -n "$(PYTHON)" || { echo "Python 3.11 or newer not found; use make PYTHON=/path/to/python3" >&2; exit 1; }
	@echo "creating $(VENV)"
	@rm -rf $(VENV)
	@$(PYTHON) -m venv $(VENV) >/dev/null 2>&1 || { \
		rm -rf $(VENV); \
		$(PYTHON) -m venv --without-pip $(VENV) && $(PYTHON) -m pip --python $(BIN)/python install --quiet pip; \
	} || { \
		rm -rf $(VENV); \
		echo "$(PYTHON) cannot create a virtual environment with pip:" \
			"install its venv package (Debian: python3-venv)" >&2; exit 1; }
	@$(PIP) install --quiet --no-deps -r requirements/runtime.lock
	@touch $@

# editable_mode=compat installs a .pth file instead of an import hook, which would slow down startup.
$(PROJECT_STAMP): $(RUNTIME_STAMP) pyproject.toml
	@ODRADEK_PURE=1 PYTHONWARNINGS=ignore $(PIP) install --quiet --no-deps --no-build-isolation --config-settings editable_mode=compat --editable .
	@$(BIN)/python -m compileall -q $(PACKAGES)
	@touch $@

# Most modules of the tools are never imported, so their bytecode is created on demand.
$(DEV_STAMP): $(PROJECT_STAMP) requirements/dev.lock
	@$(PIP) install --quiet --no-deps --no-compile -r requirements/dev.lock
	@touch $@

$(BENCH_STAMP): requirements/bench.lock | dev
	@$(PIP) install --quiet --no-deps -r requirements/bench.lock
	@touch $@

$(FUZZ_STAMP): requirements/fuzz.lock | dev
	@$(PIP) install --quiet --no-deps -r requirements/fuzz.lock
	@touch $@

# $(call read_pyproject,KEY...) prints the list at a path of keys, one item per line.
read_pyproject = $(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))$(1:%=["%"]), sep="\n")'
EXTRAS = $(shell sed -n 's/^all = ."odradek.\(.*\)."./\1/p' pyproject.toml | tr , ' ')
runtime_requirements = { $(call read_pyproject,project dependencies); \
	$(foreach extra,$(EXTRAS),$(call read_pyproject,project optional-dependencies $(extra));) } | grep -v '^odradek' | sort -u
site_packages = $$($(1)/bin/python -c 'import sysconfig; print(sysconfig.get_path("platlib"))')

# Holds only the declared dependencies. The project and all other packages come from $(VENV), later on the path.
$(LOWEST_STAMP): $(DEV_STAMP)
	@$(BIN)/python -m venv --clear --without-pip $(@D)
	@$(runtime_requirements) | sed 's/>=/==/' > $(@D)/requirements.txt
	@$(PIP) --python $(@D)/bin/python install --quiet --no-deps --no-compile -r $(@D)/requirements.txt
	@echo "import site; site.addsitedir('$(call site_packages,$(VENV))')" > "$(call site_packages,$(@D))/dev.pth"
	@sed 's|/$(BIN)/python|/$(@D)/bin/python|' $(BIN)/odradek > $(@D)/bin/odradek && chmod +x $(@D)/bin/odradek
	@$(@D)/bin/python -m pip check
	@touch $@

$(UV): | $(RUNTIME_STAMP)
	@$(PIP) install --quiet --target build/uv-$(UV_VERSION) uv==$(UV_VERSION)

# The image's lock files add hashes to the pinned versions. Other installations do not check hashes, because their
# platform may need wheels from another source. Only Windows needs colorama.
COMPILE_LOCK = $(UV) pip compile - --quiet --universal --python-version 3.11 --constraints requirements/build.lock \
	--only-binary :all: --generate-hashes --no-annotate --no-emit-package colorama --custom-compile-command 'make lock'
lock: $(UV)
	$(runtime_requirements) | $(COMPILE_LOCK) --output-file docker/requirements.lock
	$(call read_pyproject,build-system requires) | $(COMPILE_LOCK) --output-file docker/requirements-build.lock

# New tools or a new build script can generate different code from the same sources.
$(BUILD_TOOLS_STAMP): $(RUNTIME_STAMP) setup.py src/odradek/_compiled.py | $(PROJECT_STAMP)
	@$(PIP) install --quiet --no-deps -r requirements/build.lock
	@rm -f src/odradek/_native/stamp
	@touch $@

# setup.py decides what an edit affects, if anything. Without a C compiler the broker runs as pure Python.
$(COMPILE_STAMP): $(PROJECT_STAMP) $(BUILD_TOOLS_STAMP) $(shell find $(PACKAGES) -name '*.py')
	@ODRADEK_PURE=0 $(BIN)/python setup.py --quiet build_ext --build-lib src
	@touch $@

# Without a compiler, `setup` tries again only after a source change, whereas `compile` always does.
setup: $(if $(PURE),$(PROJECT_STAMP),$(COMPILE_STAMP))

ifeq ($(MAKECMDGOALS)$(wildcard src/odradek/_native/stamp),compile)
.PHONY: $(COMPILE_STAMP)
endif
compile: $(COMPILE_STAMP)

dev: $(DEV_STAMP)

run: setup
	@exec $(BIN)/odradek serve $(ARGS)

run-cluster: setup
	@exec $(BIN)/python scripts/run_cluster.py $(ARGS)

# --- checks ---------------------------------------------------------------------------------------------------------

fmt: dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

lint: dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(BIN)/lint-imports

# Cache the bytecode of all tests, which each worker would otherwise compile.
$(COLLECTION_STAMP): $(DEV_STAMP)
	@$(PYTEST) --collect-only -qqq tests >/dev/null; touch $@

test: setup $(COLLECTION_STAMP)
	ODRADEK_PURE=1 $(PYTEST) -m "pure and not ($(EXTENDED))" $(PURE_FILES)
	$(PYTEST) $(PARALLEL) -m "not (pure or $(EXTENDED))" tests

test-cluster: setup dev jvm
	ODRADEK_TEST_BROKER=cluster $(PYTEST) $(PARALLEL) tests/conformance

test-upgrade: dev jvm
	FULL=1 $(PYTEST) tests/integration/cluster/test_upgrade.py

test-lowest: T = $(LOWEST_SAMPLE)
test-lowest: $(LOWEST_STAMP)
	ODRADEK_PURE=1 $(subst $(BIN),$(LOWEST_VENV)/bin,$(PYTEST)) $(T)

record-migrations:
	cd broker/cluster/migrations && $$(command -v sha256sum || echo shasum -a 256) *.sql \
		> ../../../tests/unit/broker/cluster/migrations.sha256

test-extended: setup dev jvm
	ODRADEK_TEST_BROKER=cluster $(PYTEST) -n 3 $(CLUSTER_SAMPLE)
	ODRADEK_PURE=1 $(PYTEST) -m "pure and ($(EXTENDED))" $(PURE_FILES)
	$(PYTEST) $(PARALLEL) --durations=40 -m "not pure and ($(EXTENDED))" tests

test-all:
	$(MAKE) FULL=1 test test-extended

# Set ODRADEK_PURE=0 to use the compiled modules if they are up to date.
test-one: dev
	ODRADEK_PURE=$${ODRADEK_PURE-1} $(PYTEST) $(T)

soak: setup dev
	@for round in $$(seq $(ROUNDS)); do \
		seed=$$($(BIN)/python -c 'import random; print(random.getrandbits(31))'); \
		echo "round $$round of $(ROUNDS): FULL=1 SEED=$$seed"; \
		export SEED=$$seed; FULL=1 $(PYTEST) $(PARALLEL) -m "randomised and not jvm" $(T) || exit; \
		$(if $(filter tests,$(T)),$(BIN)/python -m tests.simulation --seed $$seed --count 100 --jobs 2 --require-rare-paths || exit;) \
		$(if $(filter tests,$(T)),$(BIN)/python -m tests.simulation --seed $$seed --count 10 --jobs 2 --workload schema-registry || exit;) \
		$(if $(filter tests,$(T)),$(BIN)/python -m tests.simulation --seed $$seed --count 30 --jobs 2 $(addprefix --workload=mirror-,planned forced truncation) || exit;) \
	done

simulate: setup dev
	@$(BIN)/python -m tests.simulation $(if $(SEED),--seed $(SEED),--count 20) $(ARGS)

soak-resources soak-cluster:
	@$(MAKE) --no-print-directory bench SUITE=$@

fuzz: setup dev $(FUZZ_STAMP)
	$(BIN)/python -m tests.fuzz $(ARGS)

# Includes broker subprocesses. Compiled modules cannot be traced, so this uses pure Python.
coverage: dev
	ODRADEK_PURE=1 $(PYTEST) $(PARALLEL) -m "not (jvm or image or external)" --cov --cov-report=term --cov-report=html $(T)

$(CLASSPATH): tests/support/jvm/pom.xml
$(REGISTRY_CLASSPATH): tests/support/jvm/registry/pom.xml
$(CLASSPATH) $(REGISTRY_CLASSPATH):
	@mkdir -p $(@D)
	@mvn --batch-mode --quiet --file $< dependency:build-classpath -Dmdep.outputFile=$(CURDIR)/$@

$(PREVIOUS_CLASSPATH): tests/support/jvm/pom.xml
	@mkdir -p $(@D)
	@mvn --batch-mode --quiet --file $< dependency:build-classpath -Dmdep.outputFile=$(CURDIR)/$@ \
		-Dkafka.version=$(PREVIOUS_KAFKA_VERSION) -Dstorage.classifier=test

build/kafka-%-classpath.txt: tests/support/jvm/pom.xml
	@mkdir -p $(@D)
	@mvn --batch-mode --quiet --file $< dependency:build-classpath -Dmdep.outputFile=$(CURDIR)/$@ \
		-Dkafka.version=$* -Dstorage.classifier=test

compare-kafka: $(if $(KAFKA),build/kafka-$(KAFKA)-classpath.txt,$(CLASSPATH)) dev
	@ODRADEK_PURE=1 $(BIN)/python -m tests.support.checkers.kafka_definitions $<

# A class data sharing archive halves JVM startup time. It is optional, because old JVMs cannot create one.
$(JVM_CLASSES): $(CLASSPATH) $(DEV_STAMP)
	@$(BIN)/python -m tests.support.services.java_archive >/dev/null 2>&1 || true

jvm: $(CLASSPATH) $(PREVIOUS_CLASSPATH) $(REGISTRY_CLASSPATH) $(JVM_CLASSES)

$(SEAWEEDFS_STAMP): CONDA_PACKAGES = seaweedfs=$(SEAWEEDFS_VERSION)
$(HELM_STAMP): CONDA_PACKAGES = kubernetes-helm=$(HELM_VERSION)
$(KUBERNETES_STAMP): CONDA_PACKAGES = kubernetes-server=$(KUBERNETES_VERSION) kubernetes-client etcd
$(SEAWEEDFS_STAMP) $(HELM_STAMP) $(KUBERNETES_STAMP):
	@conda=$$(command -v micromamba || command -v mamba || command -v conda) || { \
		echo "micromamba, mamba or conda is needed to install $(CONDA_PACKAGES); or put the programs on PATH" >&2; exit 1; }; \
	rm -rf $(@D); \
	$$conda create --quiet --yes --prefix $(CURDIR)/$(@D) --override-channels --channel conda-forge $(CONDA_PACKAGES)
	@touch $@

seaweedfs: $(SEAWEEDFS_STAMP)
helm: $(HELM_STAMP)
kubernetes: $(KUBERNETES_STAMP)

# The suites and their prerequisites are listed in tests/bench/__main__.py.
bench: setup dev
	@targets=$$($(BIN)/python -m tests.bench $(SUITE) --prerequisites) && $(MAKE) --silent dev $$targets
	$(BIN)/python -m tests.bench $(SUITE) $(ARGS)

LOADGEN := tests/bench/harness/loadgen
# Confluent's Go module contains librdkafka as a static library with all codecs. Distribution packages are much older.
RDKAFKA_MODULE := github.com/confluentinc/confluent-kafka-go/v2@v2.14.1
require = @command -v $(1) >/dev/null || { echo "$(1) not found: the load generators need $(2)" >&2; exit 1; }

build/bench/loadgen: $(wildcard $(LOADGEN)/*.go $(LOADGEN)/go.*)
	$(call require,go,Go 1.26 or newer)
	CGO_ENABLED=0 go build -C $(LOADGEN) -o $(CURDIR)/$@ .

build/bench/rdkafka-produce: $(LOADGEN)/rdkafka/produce.c
	$(call require,go,Go 1.26 or newer)
	$(call require,$(CC),a C compiler)
	@mkdir -p $(@D)
	go mod download $(RDKAFKA_MODULE)
	@vendor=$$(go env GOMODCACHE)/$(RDKAFKA_MODULE)/kafka/librdkafka_vendor; \
	library=$$vendor/librdkafka_glibc_$$(go env GOOS)_$$(go env GOARCH).a; \
	test -f $$library || { echo "no librdkafka for this platform: the benchmark needs Linux with glibc" >&2; exit 1; }; \
	$(CC) -O2 -Wall -I$$vendor -o $@ $< $$library -lm -ldl -lpthread -lrt

build/bench/records.tsv: tests/bench/harness/records.py | dev
	@mkdir -p $(@D)
	$(BIN)/python -m tests.bench.harness.records $@

loadgen: build/bench/loadgen build/bench/records.tsv

rdkafka-produce: build/bench/rdkafka-produce build/bench/records.tsv

matplotlib: $(BENCH_STAMP)

# --- docs, packages and images --------------------------------------------------------------------------------------

# Regenerate the reference pages and dashboards, then build the site in site/ and check its links.
docs: export ODRADEK_PURE := 1
docs: dev
	$(BIN)/python -m odradek.config.docs > docs/reference/config.md
	$(BIN)/python -m odradek.config.docs --no-effect > docs/reference/config-no-effect.md
	$(BIN)/python -m odradek.broker.api.docs > docs/reference/apis.md
	$(BIN)/python -m odradek.broker.monitoring.collectors.docs > docs/reference/metrics.md
	$(BIN)/python docker/grafana/generator
	$(BIN)/mkdocs build --strict

dist: $(RUNTIME_STAMP)
	@$(BIN)/python scripts/build_dist.py $(if $(PURE),--pure,$(PYTHONS))

# `make image BUILDER=buildah` needs no container engine. Its default OCI format would drop the health check.
image:
	$(BUILDER) build $(if $(findstring buildah,$(BUILDER)),--format docker) --file docker/Dockerfile \
		--build-arg VERSION=$(VERSION) --build-arg PURE=$(PURE) --tag odradek:dev $(IMAGE_OPTIONS) .

clean:
	rm -rf $(VENV) build dist site src/odradek/_native src/*.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis \
		.import_linter_cache
