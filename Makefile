# The two commands of README.md are `make up` and `make test`; both set up everything they need.
PYTHON ?= /usr/bin/python3
VENV := .venv
BIN := $(VENV)/bin
STATE ?= .state
MOUNT ?= mnt
# The shell does not expand a quoted ~.
STATE_PATH = $(patsubst ~/%,$(HOME)/%,$(STATE))
MOUNT_PATH = $(patsubst ~/%,$(HOME)/%,$(MOUNT))
UP_OPTIONS ?=
HOURS ?= 2
PACE ?= 1
MINUTES ?= 60
FUZZ ?= 100
PIP := $(BIN)/pip install -qq --require-virtualenv --no-deps
PARTS ?=
SCENARIOS ?=
SECONDS_EACH ?= 60
# Else each pytest spends seven seconds on compiling what the one before it compiled.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: up down sites runtime setup packages test test-packages check bench bench-s3 bench-sharing bench-network bench-sites acceptance guests crash chaos soak clean man offers lock

# Everything that a running cluster needs. The engine compiles while pip downloads.
runtime: packages
	@$(MAKE) --silent --jobs 2 $(VENV)/.runtime engine

# Also the tools for development.
setup: runtime
	@sh packaging/packages.sh check
	@$(MAKE) --silent $(VENV)/.installed

packages:
	@sh packaging/packages.sh

$(VENV)/.maturin: requirements.lock | packages
	$(PYTHON) -m venv $(VENV)
	sed -n '/^maturin==/,/[^\\]$$/p' $< | $(PIP) --require-hashes -r /dev/stdin
	touch $@

$(VENV)/.runtime: $(VENV)/.maturin pyproject.toml
	@echo "installing the Python packages"
	$(PIP) --require-hashes -r requirements.lock
	$(PIP) --no-build-isolation --editable .
	$(BIN)/python -m compileall -q cfs
	touch $@

# Few of these modules are ever imported, so Python compiles them on demand.
$(VENV)/.installed: requirements-dev.lock $(VENV)/.runtime
	@echo "installing the development tools"
	$(PIP) --no-compile --require-hashes -r $<
	touch $@

# The native engine: see docs/design/engine.md.
.PHONY: engine
engine: $(VENV)/.engine

$(VENV)/.engine: $(VENV)/.maturin $(wildcard engine/*.*) $(shell find engine/src)
	sh engine/build.sh install $(VENV)
	touch $@

$(VENV)/clients/.installed: tests/system/clients.lock
	$(PYTHON) -m venv $(VENV)/clients
	$(VENV)/clients/bin/pip install -qq --no-compile --require-hashes -r $<
	touch $@

up: runtime
	$(BIN)/cfs up --state "$(STATE_PATH)" --mount "$(MOUNT_PATH)" $(UP_OPTIONS)

down:
	$(BIN)/cfs down --state "$(STATE_PATH)"

# Two sites on this machine, and the roles there and back.
sites: runtime
	@sh packaging/sites.sh $(BIN)/cfs .sites

check: setup
	$(BIN)/pytest -q -n auto -m "not slow and not acceptance" \
	  tests/static tests/unit tests/contract tests/scenario

# Lint, types and all tests share one queue: see tests/work_queue.py.
test: runtime
	@$(MAKE) --silent --jobs 3 test-packages docs $(VENV)/clients/.installed actionlint
	$(BIN)/pytest -n auto -m "not acceptance" --durations=10

test-packages:
	@sh packaging/packages.sh check
	@sh packaging/packages.sh test

.PHONY: acceptance-tools rotation-tools rotation
acceptance-tools: release-tools seaweedfs minio firefox sso suites old-glibc actionlint $(VENV)/clients/.installed
	@sh packaging/packages.sh test
	@sh packaging/packages.sh guests

# The release gate: every case at a small size, including those that `make test` leaves out.
# It resumes after an interruption. Select parts with: make acceptance PARTS="upgrade sites"
acceptance: acceptance-tools
	$(BIN)/python -m tools.acceptance.gate $(PARTS)

# Full sizes, fresh seeds and slow environments, least recently run first: make rotation MINUTES=120
# MINUTES=0 only prints the results, and installs nothing.
rotation: $(if $(filter 0,$(MINUTES)),,rotation-tools)
	$(BIN)/python -m tools.acceptance.rotation --minutes $(MINUTES) $(PARTS)

rotation-tools: acceptance-tools $(if $(filter providers,$(or $(PARTS),providers)),keycloak)
	@$(if $(filter kubernetes,$(or $(PARTS),kubernetes)),sh tests/kubernetes/install.sh)
	@$(if $(filter providers,$(or $(PARTS),providers)),sh tests/kubernetes/install.sh api)

# The systemd units, fstab and upgrades under real systemd, in containers: see tests/README.md.
guests: setup
	@sh packaging/packages.sh guests
	CFS_FULL_SIZE=1 $(BIN)/pytest -m acceptance tests/guests

# Crash consistency, every crash of every sequence: hours. Interrupted and begun again, it goes on.
crash: $(VENV)/.installed
	$(BIN)/python -m tests.crash --length 1 --progress .crash/one.jsonl $(CRASH_OPTIONS)
	$(BIN)/python -m tests.crash --length 2 --progress .crash/two.jsonl $(CRASH_OPTIONS)

.PHONY: sim fuzz
# Seeds until the first one fails. Choose another mode with: make sim SIM_OPTIONS=--pairs
sim: setup
	$(BIN)/python -m tests.sim --minutes $(MINUTES) --jobs 2 $(SIM_OPTIONS)

# The decoder tests and a tenant's requests with new random input, and FUZZ times as many examples.
fuzz: setup
	CFS_FUZZ=$(FUZZ) sh engine/build.sh test $(VENV)
	CFS_FUZZ=$(FUZZ) $(BIN)/pytest $$(find tests/unit -name 'test_*decoders.py')
	CFS_FUZZ=$(FUZZ) $(BIN)/pytest tests/sim/test_isolation.py -k random_requests

# Faults on real processes in network namespaces, a minute each: make chaos SCENARIOS="partition kill"
chaos: setup
	@sh packaging/packages.sh test
	$(BIN)/python -m tests.chaos --seconds $(SECONDS_EACH) $(SCENARIOS)

# Hours of work and faults on a package with every feature on; fails if anything grows. It builds
# the Debian package, unless PACKAGE names one or a single file: make soak HOURS=0.5 PACE=0.1
soak: setup $(if $(PACKAGE),,dist-tools)
	@sh packaging/packages.sh test
ifndef PACKAGE
	rm -rf build/soak-package
	$(BIN)/python -m tools.dist --fast --only deb --out build/soak-package
endif
	$(BIN)/python -m tests.soak --hours $(HOURS) --pace $(PACE) --report build/soak.html \
	  --package $(or $(PACKAGE),build/soak-package/*.deb)

# Build the sites of an inventory from a signed release: see docs/ansible.md.
.PHONY: deploy deploy-check
deploy: PACKAGE ?= $(wildcard $(RELEASE)/cfs_*_$(or $(ARCHITECTURE),$(if $(wildcard $(RELEASE)/cfs_*_amd64.deb),amd64,arm64)).deb)
deploy:
	@test -e "$(INVENTORY)" && test -f "$(PACKAGE)" && test -f "$(RELEASE_KEY)" || { \
	  echo "usage: make deploy INVENTORY=FILE RELEASE=DIRECTORY RELEASE_KEY=FILE" >&2; exit 2; }
	@command -v ansible-playbook >/dev/null || sh packaging/packages.sh deploy
	cd deploy/ansible && ansible-playbook --inventory $(abspath $(INVENTORY)) site.yml \
	  -e cfs_package=$(abspath $(PACKAGE)) -e cfs_release_key=$(abspath $(RELEASE_KEY))

# Check the AWS modules without a network: see docs/aws.md.
deploy-check:
	sh deploy/aws/check.sh $(VENV)/tools/aws

bench: setup
	$(BIN)/python -m bench.run --state "$(STATE_PATH)" --mount "$(MOUNT_PATH)" $(BENCH_OPTIONS)

bench-sharing: setup
	$(BIN)/python -m bench.sharing --state "$(STATE_PATH)" --mounts 2 $(BENCH_OPTIONS)
	$(BIN)/python -m bench.sharing --state "$(STATE_PATH)" --mounts 8 --systems cfs $(BENCH_OPTIONS)

# S3 beside the last release and three other servers.
bench-s3: minio seaweedfs garage
	$(BIN)/python -m bench.s3 --state "$(STATE_PATH)" --systems cfs,release,minio,seaweedfs,garage $(BENCH_OPTIONS)

# The rows of `make bench` with 1 ms between all machines.
bench-network: setup
	@sh packaging/packages.sh network
	$(BIN)/python -m bench.network $(BENCH_OPTIONS)

# Replication and failover with 80 ms and 1 % loss between the sites.
bench-sites: setup
	@sh packaging/packages.sh network
	$(BIN)/python -m bench.sites $(BENCH_OPTIONS)

include tools/targets.mk

# The manual as a site with search, which the console serves. A broken link fails the build.
.PHONY: docs
docs: cfs/fs/console/manual/index.html

cfs/fs/console/manual/index.html: $(VENV)/.installed mkdocs.yml tests/README.md \
    $(wildcard *.md docs/*.* docs/design/* man/* tools/site/*.py)
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build || { rm -rf $(@D); exit 1; }

man: $(VENV)/.installed
	$(BIN)/python -m cfs.cli.manual man

# Versions stay as they are where they may; remove a lock file first for the newest ones.
LOCK := build/lock/bin/uv pip compile -q --universal --generate-hashes --no-annotate \
  --custom-compile-command "make lock"
lock:
	$(PYTHON) -m venv build/lock
	build/lock/bin/pip install -qq uv
	$(LOCK) pyproject.toml packaging/build.in -o requirements.lock
	$(LOCK) --extra dev pyproject.toml -c requirements.lock -o requirements-dev.lock
	$(LOCK) tests/system/clients.in -o tests/system/clients.lock

# Keep what `cfs` offers by now: from then on the tests hold it to that. Before a release.
offers: $(VENV)/.installed
	CFS_ADD_OFFERS=1 $(BIN)/pytest tests/contract/test_command_line.py tests/system/test_answers.py

clean:
	@if mountpoint -q "$(MOUNT_PATH)"; then \
	  echo "$(MOUNT) is mounted: run 'make down' first, then 'make clean'" >&2; exit 1; fi
	rm -rf $(VENV) cfs/fs/console/manual engine/target build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
