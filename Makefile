# The two commands of README.md are `make up` and `make test`; both set up everything they need.
PYTHON ?= /usr/bin/python3
VENV := .venv
BIN := $(VENV)/bin
STATE ?= .state
MOUNT ?= mnt
UP_OPTIONS ?=
HOURS ?= 2
PACE ?= 1
MINUTES ?= 60
FUZZ ?= 100
BESIDE := tests/contract tests/crash tests/model tests/scenario tests/sim tests/unit
THEN := $(patsubst %,tests/system/test_%.py,backup posix quota snapshots trash)
PYTEST := $(BIN)/pytest -m "not acceptance" --durations=10
PARTS ?=
SCENARIOS ?=
SECONDS_EACH ?= 60
# Else each pytest spends seven seconds on compiling what the one before it compiled.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: up down sites setup packages test check bench bench-sharing bench-network bench-sites acceptance guests crash chaos soak clean man offers lock

setup: packages $(VENV)/.installed engine

packages:
	@sh packaging/packages.sh

$(VENV)/.installed: requirements.lock pyproject.toml
	$(PYTHON) -m venv $(VENV)
	$(BIN)/pip install -qq --require-virtualenv --require-hashes -r requirements.lock
	$(BIN)/pip install -qq --no-deps --no-build-isolation --editable .
	$(BIN)/python -m compileall -q cfs tests
	touch $@

# The native engine: see docs/design/engine.md.
.PHONY: engine
engine: $(VENV)/.engine

$(VENV)/.engine: $(VENV)/.installed $(wildcard engine/*.*) $(shell find engine/src) | packages
	sh engine/build.sh install $(VENV)
	touch $@

$(VENV)/clients/.installed: tests/system/clients.lock
	$(PYTHON) -m venv $(VENV)/clients
	$(VENV)/clients/bin/pip install -qq --no-compile --require-hashes -r $<
	touch $@

up: setup docs
	$(BIN)/cfs up --state $(STATE) --mount $(MOUNT) $(UP_OPTIONS)

down:
	$(BIN)/cfs down --state $(STATE)

# Two sites on this machine, and the roles there and back.
sites: setup
	@sh packaging/sites.sh $(BIN)/cfs .sites

check: setup
	sh engine/build.sh check $(VENV)
	sh engine/build.sh test $(VENV)
	$(BIN)/ruff format --check cfs tests bench tools
	$(BIN)/ruff check cfs tests bench tools
	$(BIN)/mypy
	$(BIN)/pytest -q -n auto tests/unit tests/contract tests/scenario -m "not slow and not acceptance"

# Two lanes run at once, because system tests mostly wait. The background lane runs mypy, BESIDE and
# THEN, and prints its result last. It has its own temporary directory: every pytest that starts
# would close a shared one to other users. Choose THEN so that both lanes end at about the same time.
test: setup docs $(VENV)/clients/.installed actionlint
	@sh packaging/packages.sh test
	$(BIN)/ruff check cfs tests bench tools
	@{ export PYTEST_DEBUG_TEMPROOT=$$(mktemp -dt b.XXXX); $(BIN)/mypy; others=$$?; \
	  sh engine/build.sh check $(VENV) && sh engine/build.sh test $(VENV); others=$$((others | $$?)); \
	  nice -n 15 $(PYTEST) -p no:cacheprovider $(BESIDE); others=$$((others | $$?)); \
	  $(PYTEST) -p no:cacheprovider $(THEN); others=$$((others | $$?)); \
	  rm -rf "$$PYTEST_DEBUG_TEMPROOT"; exit $$others; } \
	  >$(VENV)/beside.log 2>&1 & beside=$$!; \
	$(PYTEST) tests $(addprefix --ignore=,$(BESIDE) $(THEN)); mounts=$$?; \
	wait $$beside; others=$$?; echo "types $(BESIDE) $(THEN):"; \
	grep -v '^\.* *\[ *[0-9]*%\]$$' $(VENV)/beside.log; \
	exit $$((mounts | others))

# Every test at full size, including those that `make test` leaves out: hours.
# It resumes after an interruption. Select parts with: make acceptance PARTS="upgrade sites"
acceptance: release-tools seaweedfs minio firefox suites old-glibc actionlint $(VENV)/clients/.installed
	@sh packaging/packages.sh test
	@sh packaging/packages.sh guests
	@$(if $(filter kubernetes,$(or $(PARTS),kubernetes)),sh tests/kubernetes/install.sh)
	$(BIN)/python -m tools.acceptance $(PARTS)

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
	$(BIN)/python -m bench.run --state $(STATE) --mount $(MOUNT) $(BENCH_OPTIONS)

bench-sharing: setup
	$(BIN)/python -m bench.sharing --state $(STATE) --mounts 2 $(BENCH_OPTIONS)
	$(BIN)/python -m bench.sharing --state $(STATE) --mounts 8 --systems cfs $(BENCH_OPTIONS)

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

# Versions stay as they are where they may; `rm requirements.lock` first for the newest ones.
lock:
	$(PYTHON) -m venv build/lock
	build/lock/bin/pip install -qq uv
	printf 'setuptools\nwheel\n' | build/lock/bin/uv pip compile -q --universal --generate-hashes \
	  --no-annotate --custom-compile-command "make lock" --extra dev pyproject.toml - \
	  -o requirements.lock
	build/lock/bin/uv pip compile -q --universal --generate-hashes --no-annotate \
	  --custom-compile-command "make lock" tests/system/clients.in -o tests/system/clients.lock

# Keep what `cfs` offers by now: from then on the tests hold it to that. Before a release.
offers: $(VENV)/.installed
	CFS_ADD_OFFERS=1 $(BIN)/pytest tests/contract/test_command_line.py tests/system/test_answers.py

clean:
	@if mountpoint -q $(MOUNT); then \
	  echo "$(MOUNT) is mounted: run 'make down' first, then 'make clean'" >&2; exit 1; fi
	rm -rf $(VENV) cfs/fs/console/manual engine/target build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
