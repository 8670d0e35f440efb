# The README, CI and developers all use these targets.
# `make` alone lists them. Variables: ARGS (passed to pflex or the script), PROFILE (default: release),
# PGO=1 (builds and uses the faster, profile-guided pflex and library).

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:
MAKEFLAGS += --no-print-directory

# Outside a login shell, the directories of rustup and of tools like mkfs may be missing from PATH.
export PATH := $(PATH):$(HOME)/.cargo/bin:/usr/sbin:/sbin
# `make setup` puts the test runner there.
PATH := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/pflex/cargo-nextest/bin:$(PATH)

# Shortens the build of jemalloc, the one dependency that runs make.
export MAKEFILES := $(CURDIR)/scripts/build/jemalloc.mk

PROFILE ?= release
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
PROFILE_DIR := $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
USE_PGO := $(filter 1,$(PGO))$(filter dist test-dist,$(MAKECMDGOALS))
# Some targets build nothing if the caller names a binary.
BUILD_UNLESS_GIVEN := $(if $(PFLEX),,build)
CSI_UNLESS_GIVEN := $(if $(PFLEX_CSI),,csi)
export PFLEX ?= $(abspath $(TARGET_DIR)/$(if $(USE_PGO),pgo,$(PROFILE_DIR))/pflex)
export PFLEX_CSI ?= $(abspath $(TARGET_DIR)/$(PROFILE_DIR)/pflex-csi)
ARGS ?=
PEER ?=

# These targets build separate programs, which have no profile-guided build.
WITHOUT_PGO := $(filter ublk test-ublk bench-nbd bench-nvme bench-auth bench-erasure,$(MAKECMDGOALS:bench=bench-$(NAME)))
$(if $(and $(USE_PGO),$(WITHOUT_PGO)),$(error $(WITHOUT_PGO) does not take PGO=1))

##@ Start here
.PHONY: up down test demo

# The quick build, unless the caller asks for another one or has made the full one before.
up: $(if $(or $(USE_PGO),$(filter-out file,$(origin PROFILE)),$(wildcard $(TARGET_DIR)/release/pflex.d)),build,build-quick) ## start a local cluster: 3 MDMs, 3 SDSs, 1 SDC
	@$(PFLEX) up $(ARGS)
	@[ "$$(command -v pflex)" -ef $(PFLEX) ] || echo 'up: to use this pflex, run: export PATH=$(dir $(PFLEX)):$$PATH' >&2

down: ## stop the local cluster and keep its data (ARGS=--wipe deletes it)
	@[ -x $(PFLEX) ] || { echo "error: $(PFLEX) is not built; if a cluster is running, pass the PGO or PROFILE that it was started with" >&2; exit 1; }
	@$(PFLEX) down $(ARGS)

test: setup rocksdb ## run the linters and all tests
	@scripts/test/test.sh $(ARGS)

demo: setup build ## copy a file system over NBD while the MDM leader and an SDS are killed
	@scripts/test/demo.sh $(ARGS)

##@ General
.PHONY: help setup setup-build setup-check clean

help: ## list the targets
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", groups++ ? "\n" : "", substr($$0, 5) } \
	  /^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' Makefile

setup: ## install missing Debian packages and test tools (lists the packages if root or sudo is unavailable)
	@echo "setup: checking the build, test and benchmark dependencies"
	@scripts/build/setup.sh all

setup-build:
	@scripts/build/setup.sh build

setup-check:
	@scripts/build/setup.sh check

clean: ## remove build output (the cached RocksDB library is kept)
	@echo "clean: removing $(TARGET_DIR)"
	@cargo clean --quiet

##@ Build
.PHONY: build build-quick rocksdb library fio-engine ublk csi deb dist dist-arm64 reference

build: rocksdb $(if $(USE_PGO),setup) ## build the pflex binary; PGO=1 takes longer and produces a faster one
ifdef USE_PGO
	@scripts/build/setup.sh fio
	@scripts/build/pgo.sh
else
	@echo "build: compiling pflex ($(PROFILE))"
	@cargo build --locked --profile $(PROFILE) --package pflex --bin pflex
endif

build-quick: rocksdb ## build pflex faster, with only the IO and Raft paths optimised; `make up` does this
	@echo "build: compiling pflex (the quick build; 'make build' replaces it with the full one)"
	@scripts/build/quick.sh

rocksdb: setup-build ## build librocksdb.a once per machine and configure cargo to use it
	@scripts/build/rocksdb.sh

# Built together with pflex, so that both share one build of their dependencies.
library: build ## build the client library libpflex.so
ifndef USE_PGO
	@cargo build --locked --profile $(PROFILE) --package pflex --package pflex-client
endif
	@ln -sf libpflex.so $(dir $(PFLEX))libpflex.so.1

fio-engine: library ## build fio-pflex.so, an IO engine for the installed fio
	@scripts/build/setup.sh fio
	@scripts/build/fio-engine.sh

ublk: setup-build ## build pflex-ublk, which attaches a volume as a block device
	@cargo build --locked --profile $(PROFILE) --package pflex-ublk --features kernel

# Built together with pflex, so that both share one build of their dependencies.
csi: rocksdb ## build pflex-csi, the Kubernetes driver and operator
	@echo "csi: compiling pflex-csi ($(PROFILE))"
	@cargo build --locked --profile $(PROFILE) --package pflex --package pflex-csi --bin pflex --bin pflex-csi

deb: export CARGO_PROFILE_RELEASE_DEBUG := line-tables-only
deb: library ## build the Debian packages (program and library, debug symbols, Proxmox VE plugin) in target/deb
	@scripts/build/setup.sh deb
	@scripts/build/deb.sh $(ARGS)

dist: library ## build a release in target/dist: a tarball, debs, an RPM, the image and the chart, from the profile-guided build
	@scripts/build/setup.sh dist
	@scripts/build/dist.sh

dist-arm64: setup-build ## cross-build a tarball, debs and an RPM for arm64 in target/dist-arm64
	@scripts/build/setup.sh arm64
	@scripts/build/arm64.sh build --package pflex --package pflex-client
	@PFLEX=$(TARGET_DIR)/aarch64-unknown-linux-gnu/release/pflex scripts/build/dist.sh

reference: rocksdb ## regenerate the pages of commands, gRPC methods, health codes and metrics in docs/reference
	@PFLEX_WRITE_REFERENCE=1 cargo test --quiet --locked --workspace --test control_plane project::reference

##@ Lint
.PHONY: check fix deny

check: setup-check rocksdb ## run rustfmt, shellcheck, ruff, mypy, perlcritic and clippy without changing files
	@echo "check: format"
	@cargo fmt --all --check
	@echo "check: shell scripts"
	@scripts/lint/check-shell.sh
	@echo "check: Python"
	@scripts/lint/check-python.sh
	@echo "check: Perl"
	@scripts/lint/check-perl.sh
	@echo "check: clippy"
	@cargo clippy --locked --workspace --all-targets -- -D warnings

fix: rocksdb ## format the Rust code and apply clippy's fixes
	@echo "fix: rustfmt and clippy"
	@cargo fmt --all
	@cargo clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged -- -D warnings
	@cargo fmt --all

deny: ## check the licenses, sources and advisories of all dependencies
	@scripts/lint/deny.sh

##@ Test
.PHONY: test-quick test-stalls test-lint test-fio test-ublk test-telemetry test-powerflex test-deploy acceptance errands
.PHONY: test-attach test-kernel test-offsite test-disaster test-erasure test-kubernetes test-libvirt test-openapi
.PHONY: test-unprivileged test-containers test-proxmox test-openstack test-migration test-mixed chaos chaos-variants partitions fuzz
.PHONY: test-arm64 test-dist test-install test-links test-manual test-mutants test-outage test-racks test-release test-saturation test-witnesses

test-unprivileged: ## after `make test` as root: repeat the tests that can skip as an ordinary user
	@scripts/test/test-unprivileged.sh $(ARGS)

# Each lab's own target builds the binaries, unless the caller has named them.
test-release: ## run every slow lab that this host can, resuming an earlier run; ARGS=--help lists what each needs
	@env $(if $(BUILD_UNLESS_GIVEN),-u PFLEX) $(if $(CSI_UNLESS_GIVEN),-u PFLEX_CSI) scripts/labs/test-release.py $(ARGS)

test-quick: setup rocksdb ## run the unit tests without the long simulations, and one test of a real cluster
	@cargo nextest run --locked --workspace --lib --test control_plane --profile quick $(ARGS)

test-stalls: setup rocksdb ## find timing-dependent tests by pausing them at random
	@scripts/test/cargo.sh nextest run --locked --workspace --profile stalls --config "target.'cfg(unix)'.runner='$(CURDIR)/scripts/test/stall.sh'" $(ARGS)

test-lint: setup-check ## verify that the shell, Python and Perl linters report planted bugs
	@scripts/lint/self-test.sh

test-fio: fio-engine ## verify data with fio through the client library
	@scripts/test/test-fio.sh

test-ublk: setup build ublk ## test pflex-ublk (root); KERNEL=LINUX-IMAGE.deb runs it in a virtual machine
	@$(if $(KERNEL),scripts/build/setup.sh kernel &&) scripts/test/test-ublk.sh "$(KERNEL)"

# Both also take PFLEX=BINARY, PREVIOUS=BINARY, OUTAGE=SECONDS, KILLS=N and COUNT=N; ARGS=--help lists the steps.
test-attach: $(BUILD_UNLESS_GIVEN) ## test mounted volumes through kills, an outage, an upgrade and a resize (root)
	@scripts/build/setup.sh postgres
	@scripts/labs/test-attach.py $(ARGS)

# Also takes PFLEX_CSI=BINARY.
test-kernel: $(BUILD_UNLESS_GIVEN) $(CSI_UNLESS_GIVEN) ## the same in virtual machines: nbd on Linux 6.1, ublk and NVMe/TCP on Linux 6.12 (root)
	@scripts/build/setup.sh $(if $(KERNEL),kernel,kernel-images)
	@scripts/test/test-kernel.sh $(ARGS)

test-offsite: setup rocksdb ## run the slow tests of backups and replication: kills, outages, schedules, chaos
	@scripts/test/cargo.sh test --locked --workspace --test offsite --test data_path --no-fail-fast \
	  -- --ignored --skip saturation --test-threads 1 $(or $(ARGS),backups:: replication:: faults::chaos::)

# Also takes PFLEX=BINARY.
test-disaster: $(BUILD_UNLESS_GIVEN) ## PostgreSQL loses its cluster, and returns from the standby and from S3 (root)
	@scripts/build/setup.sh postgres
	@scripts/labs/test-disaster.py $(ARGS)

# Also takes PFLEX=BINARY.
test-witnesses: $(BUILD_UNLESS_GIVEN) ## file systems and databases check each replica after faults, and an upgrade from PREVIOUS=BINARY (root)
	@scripts/build/setup.sh postgres
	@PREVIOUS="$(PREVIOUS)" scripts/labs/test-witnesses.py $(ARGS)

# Also takes PFLEX=BINARY.
test-erasure: $(BUILD_UNLESS_GIVEN) ## PostgreSQL on a 4+2 pool loses two servers for good, and after healing two more (root)
	@scripts/build/setup.sh postgres
	@scripts/labs/test-erasure.py $(ARGS)

test-outage: $(BUILD_UNLESS_GIVEN) ## PostgreSQL commits through an hour without any MDM (root)
	@scripts/build/setup.sh postgres
	@scripts/labs/test-outage.py $(ARGS)

# Also takes PFLEX=BINARY; ARGS=--help lists the options.
test-racks: $(BUILD_UNLESS_GIVEN) ## nine hosts in three racks on two switches get an hour of faults, and every chore (root)
	@scripts/build/setup.sh chaos
	@scripts/labs/test-racks.py $(ARGS)

# Also takes PFLEX=BINARY, PFLEX_CSI=BINARY, KUBERNETES=DIRECTORY and LAB=DIRECTORY; ARGS=--help lists the steps.
test-kubernetes: $(BUILD_UNLESS_GIVEN) $(CSI_UNLESS_GIVEN) ## test the chart and the CSI driver on two Kubernetes nodes (root); SIDECARS=DIRECTORY
	@scripts/build/setup.sh kubernetes
	@scripts/labs/test-kubernetes.py $(ARGS)

test-manual: setup $(BUILD_UNLESS_GIVEN) ## run the commands of the guides on local clusters; ARGS=PAGE runs one page
	@scripts/test/test-manual.sh $(ARGS)

test-libvirt: ## validate the XML in docs/guides/libvirt.md against libvirt's schema
	@scripts/build/setup.sh libvirt
	@scripts/test/libvirt-xml.sh

# These three also take PFLEX=BINARY.
test-proxmox: $(BUILD_UNLESS_GIVEN) ## test the Proxmox VE plugin on the real PVE::Storage (root); PVE=DIRECTORY
	@scripts/build/setup.sh proxmox
	@scripts/test/proxmox/run.sh "$(PVE)" $(ARGS)

test-openstack: $(BUILD_UNLESS_GIVEN) ## test Cinder's PowerFlex NVMe driver and os-brick in a virtual machine (root)
	@scripts/build/setup.sh $(if $(KERNEL),kernel,kernel-images)
	@scripts/labs/openstack/run.sh $(ARGS)

test-migration: $(BUILD_UNLESS_GIVEN) ## migrate and recover a QEMU guest, by the Proxmox VE plugin and by libvirt (root)
	@scripts/build/setup.sh migration
	@scripts/labs/test-migration.py $(ARGS)

test-telemetry: setup build ## test dashboards and alerts against a real cluster with injected faults
	@scripts/test/test-telemetry.sh $(ARGS)

test-powerflex: setup build ## test PyPowerFlex, Ansible and Cinder against a real cluster, with leader failover
	@scripts/test/test-powerflex.sh $(ARGS)

test-openapi: setup $(BUILD_UNLESS_GIVEN) ## test the OpenAPI document with a generated client and schemathesis
	@scripts/test/test-openapi.sh $(ARGS)

test-deploy: library ## test packages, the install guide, chores, containers and upgrades (root); PREVIOUS=BINARY skips a build
	@scripts/build/setup.sh deploy
	@PREVIOUS="$(PREVIOUS)" scripts/test/test-deploy.sh $(ARGS)

test-dist: dist ## install the files of `make dist` with dpkg and rpm, and run its tarball on the oldest glibc (root)
	@scripts/build/setup.sh dist-test
	@scripts/test/test-dist.sh

test-arm64: setup rocksdb dist-arm64 ## test the files of `make dist-arm64` in an emulator, and move a cluster between the architectures (root)
	@scripts/build/setup.sh dist-test
	@scripts/test/test-arm64.sh $(ARGS)

test-install: setup ## install the last commit with `cargo install --git`, and start a cluster with that program
	@scripts/test/test-install.sh

test-containers: ## build the Dockerfile, and test compose.yaml in a private Docker engine (root); IMAGE=ARCHIVE skips the build
	@scripts/build/setup.sh containers
	@scripts/test/test-containers.sh

test-mixed: setup rocksdb ## test a Raft group that is mixed with the previous release, PREVIOUS=BINARY
	@PREVIOUS="$(abspath $(PREVIOUS))" scripts/test/cargo.sh test --locked --workspace --test control_plane -- --ignored --nocapture quorum::mixed

acceptance: setup build ## kill processes under load and measure IO stalls (about 15 minutes)
	@scripts/test/acceptance.sh $(ARGS)

errands: setup build ## run random operator tasks for an hour and verify `pflex status` throughout (root)
	@scripts/test/errands.py $(ARGS)

# Also takes MDMS=5, SEED=N, TLS=1, ENCRYPTED=1, WRITEBACK=1, COPIES=3, ERASURE=4+2, COMPRESSION=lz4, OTLP=URL and SUDO=sudo;
# ARGS=--help lists the workloads and nemeses. Naming the package pflex makes the harness share its build of the
# dependencies. The runs' parent directory is created without sudo, so that later runs without root can write to it.
chaos: rocksdb $(BUILD_UNLESS_GIVEN) ## inject faults into a new cluster and check it; NEMESIS=, WORKLOAD= and TIME= select
	@scripts/build/setup.sh chaos || echo "chaos: the faults that need these packages will be skipped"
	@cargo build --locked --profile $(PROFILE) --package pflex --package pflex-jepsen --bin chaos
	@mkdir -p $(TARGET_DIR)/chaos
	@$(SUDO) env OTEL_METRIC_EXPORT_INTERVAL=$${OTEL_METRIC_EXPORT_INTERVAL:-5000} \
	  $(TARGET_DIR)/$(PROFILE_DIR)/chaos --pflex $(PFLEX) \
	  --dir $(TARGET_DIR)/chaos/$$(date +%Y%m%d-%H%M%S) $(if $(NEMESIS),--nemesis "$(NEMESIS)") \
	  $(if $(WORKLOAD),--workload "$(WORKLOAD)") $(if $(SEED),--seed "$(SEED)") $(if $(TIME),--time "$(TIME)") \
	  $(if $(MDMS),--mdms "$(MDMS)") $(if $(OTLP),--otlp "$(OTLP)") $(if $(filter 1,$(TLS)),--tls) \
	  $(if $(filter 1,$(ENCRYPTED)),--encrypted) $(if $(filter 1,$(WRITEBACK)),--writeback) \
	  $(if $(filter 1,$(CONVERTED)),--converted) $(if $(filter 1,$(MIXED)),--mixed) $(if $(filter 1,$(RAW)),--raw) \
	  $(if $(COPIES),--copies "$(COPIES)") $(if $(ERASURE),--erasure "$(ERASURE)") $(if $(COMPRESSION),--compression "$(COMPRESSION)") $(ARGS)

# The inner runs inherit PFLEX, so they do not build it.
chaos-variants: $(BUILD_UNLESS_GIVEN) ## chaos runs in turn: load alone, overlapping faults, TLS, encryption, writeback, older devices, coded pools, raw disks (root)
	@while read -u 3 -r _ variables; do $(MAKE) chaos $$variables 3<&-; done 3< <(grep -v '^#' scripts/test/chaos-variants.txt)
	@$(MAKE) test-saturation

# CI=true forbids the test to skip.
test-saturation: setup rocksdb ## verify that the chaos workload `saturation` fails on a build without flow control (root)
	@scripts/test/cargo.sh test --locked --workspace --test data_path --config "target.'cfg(unix)'.runner='$(SUDO) env CI=true'" -- --ignored saturation

test-links: setup rocksdb ## simulate every graph of cuts on five hosts, and random faults on nine
	@PFLEX_SIM_RUNS=1024 scripts/test/cargo.sh test --locked --workspace --lib --quiet no_cut_between_five_hosts
	@PFLEX_SIM_RUNS=200 scripts/test/cargo.sh test --locked --workspace --lib --quiet no_changing_fault_between_nine_hosts

test-mutants: setup rocksdb ## test a seeded sample of mutants of the code that copies, keeps or drops data; ARGS="--seed 2"
	@scripts/test/test-mutants.sh $(ARGS)

partitions: setup build ## inject network partitions (root); ARGS="--hosts --seconds 600" for random ones
	@mkdir -p $(TARGET_DIR)/scratch
	@dir=$$(mktemp -d $(TARGET_DIR)/scratch/partitions.XXXXXX); \
	  cargo run --quiet --locked --profile $(PROFILE) --package pflex-jepsen --bin jepsen -- --pflex $(PFLEX) --dir $$dir $(or $(ARGS),--check all); \
	  rm -rf $$dir

fuzz: rocksdb ## fuzz the network parsers for an hour; ARGS="--minutes 5 nbd" for a shorter run
	@scripts/test/fuzz.sh $(ARGS)

##@ Benchmark
.PHONY: bench
BENCH = PROFILE=$(PROFILE) PROFILE_DIR=$(PROFILE_DIR) BUILD=$(BUILD_UNLESS_GIVEN) scripts/bench/run.sh

# Some systems export NAME, so only the command line counts.
bench: ## run a benchmark, by default 25 minutes of fio jobs; NAME=list lists the others; ARGS=--help
	@$(BENCH) "$(or $(if $(findstring command,$(origin NAME)),$(NAME)),block)" $(ARGS)

# `make bench-cores` is `make bench NAME=cores`.
bench-%:
	@$(BENCH) $* $(ARGS)
