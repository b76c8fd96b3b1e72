# Targets for packages, releases, CI and mutation tests; see docs/releasing.md and docs/ci.md.
# TAG, TARGET and RELEASE_KEY may come from a workflow's input, so the shell expands them, not make.
KEY ?= cosign.key
# Only `make dist VERSION=1.4.0` sets it: the name is too common to take from the environment.
VERSION :=
# `make dist` builds for this machine, and `make release` for all.
ARCHITECTURES :=
release release-tools: ARCHITECTURES := amd64 arm64

.PHONY: dist-tools release-tools actionlint seaweedfs minio garage firefox sso keycloak suites old-glibc dist lintian accepted release publish download verify ci mutants

dist-tools: setup docs
	@sh packaging/packages.sh dist
	@[ -z "$(filter-out $(shell dpkg --print-architecture),$(ARCHITECTURES))" ] || \
	  sh packaging/packages.sh cross
	$(BIN)/python -m tools.dist --prepare --architectures $(ARCHITECTURES)

release-tools: dist-tools
	@sh packaging/conda-tool.sh cosign 3.0.4

# Without actionlint its test is skipped, except on GitHub.
actionlint: $(VENV)/.maturin
	@sh packaging/conda-tool.sh actionlint 1.7.12 || [ -z "$$GITHUB_ACTIONS" ]

# The independent S3 servers of the acceptance tests.
seaweedfs: setup
	@sh packaging/conda-tool.sh weed 4.18 seaweedfs

minio: setup
	@sh packaging/conda-tool.sh minio 2025.01.20.14.49.07 minio-server
	@sh packaging/conda-tool.sh mc 2025.08.13.08.35.41 minio-client

# Only `make bench-s3` uses this S3 server.
garage: setup
	@sh packaging/conda-tool.sh garage 2.2.0

# The second browser of the console's tests.
firefox: setup
	@sh packaging/packages.sh acceptance
	@sh packaging/conda-tool.sh geckodriver 0.37.1

# An OIDC server that we did not write, and an AWS CLI that can send STS requests to another
# address than Amazon's, which Debian 12's cannot.
SSO := $(abspath $(VENV))/tools/sso
sso: setup
	@[ -d $(SSO) ] || "$$(command -v micromamba || command -v conda)" create -q -y -p $(SSO) \
	  --override-channels -c conda-forge nodejs=22 awscli=2 >/dev/null
	@cp tests/system/oidc_server/package*.json $(SSO)
	@cd $(SSO) && PATH=$(SSO)/bin:$$PATH npm ci --silent --ignore-scripts --no-audit --no-fund

keycloak:
	@sh tests/system/keycloak.sh $(VENV)/tools/keycloak

# The file system test suites of the acceptance tests. Debian 12 packages neither.
suites: setup
	@sh packaging/packages.sh acceptance
	PATH=/usr/bin:$$PATH cargo install --quiet --locked --root $(VENV) fsx@0.3.2 pjdfstest@0.2.2

# The C and C++ runtimes of RHEL 9, on which an acceptance test runs the single file. Without a
# conda client that test is skipped.
old-glibc: setup
	@[ -d $(VENV)/tools/glibc-2.34 ] || ! client=$$(command -v micromamba || command -v conda) || \
	  "$$client" create -q -y -p $(abspath $(VENV))/tools/glibc-2.34 --override-channels \
	  -c conda-forge sysroot_linux-$(subst x86_,,$(shell uname -m))=2.34 libstdcxx-ng=11 libgcc-ng=11 >/dev/null

dist: dist-tools
	rm -rf dist
	$(BIN)/python -m tools.dist --version "$(VERSION)" --architectures $(ARCHITECTURES)

lintian:
	@sh packaging/packages.sh lintian
	lintian --allow-root --fail-on error,warning dist/*.deb

# Fails unless every test of the gate has passed on this tree.
accepted: setup
	$(BIN)/python -m tools.acceptance.gate --report

release: accepted release-tools
	$(BIN)/python -m tools.release --key "$(KEY)" --architectures $(ARCHITECTURES)

publish:
	gh release create --verify-tag --title "CFS $$TAG" --notes-file dist/RELEASE_NOTES.md \
	  -- "$${TAG:?name the tag of the release}" dist/*

download:
	@: "$${TAG:?name the tag of the release}"
	rm -rf dist
	gh release download --dir dist -- "$$TAG"

# Also refuses missing files, and files that the release does not list.
verify:
	base64 -d dist/SHA256SUMS.sig | openssl dgst -sha256 -signature /dev/stdin \
	  -verify "$${RELEASE_KEY:?name the public key file}" dist/SHA256SUMS
	cd dist && sha256sum -- * | grep -vxE '[0-9a-f]+  SHA256SUMS(\.sig)?' | LC_ALL=C sort -k2 | diff SHA256SUMS -

ci: packages
	@$(PYTHON) -m tools.ci "$${TARGET:?name the target to measure}"

# Mutation tests: see tests/README.md. They resume. Select areas with: make mutants AREAS="log leases"
mutants: setup
	$(BIN)/python -m tools.mutation $(AREAS)
