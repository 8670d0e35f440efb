# The project's commands: the README's, CI's and a developer's are these same targets.
# `make` alone lists them. Variables: ARGS (passed on to pflex or the script), PROFILE (default: release),
# PGO=1 (builds and uses the faster, profile-guided pflex and library).

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:
MAKEFLAGS += --no-print-directory

# A login shell knows where rustup put cargo; a bare `make` may not.
export PATH := $(PATH):$(HOME)/.cargo/bin

PROFILE ?= release
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
PROFILE_DIR := $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
USE_PGO := $(filter 1,$(PGO))
export PFLEX ?= $(abspath $(TARGET_DIR)/$(if $(USE_PGO),pgo,$(PROFILE_DIR))/pflex)
ARGS ?=
PEER ?=

# These compile programs of their own, which have no profile-guided build.
WITHOUT_PGO := $(filter ublk test-ublk bench-nbd bench-auth,$(MAKECMDGOALS))
$(if $(and $(USE_PGO),$(WITHOUT_PGO)),$(error $(WITHOUT_PGO) does not take PGO=1))

.PHONY: help setup setup-build rocksdb build up down metrics-page check test test-telemetry fix demo acceptance partitions bench bench-rebuild bench-snapshots bench-store bench-fair bench-nbd bench-auth bench-telemetry bench-tls bench-mdm bench-console clean deny fuzz errands deb test-deploy

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-11s %s\n", $$1, $$2 }' Makefile

setup: ## install missing Debian packages (as root or by sudo; otherwise it names them)
	@echo "setup: looking for what building, testing and benchmarking need"
	@scripts/build/setup.sh all

setup-build:
	@scripts/build/setup.sh build

rocksdb: setup-build ## compile librocksdb.a once for this machine and point cargo at it
	@scripts/build/rocksdb.sh

build: rocksdb $(if $(USE_PGO),setup) ## compile the pflex binary; PGO=1 takes longer and makes it faster
ifdef USE_PGO
	@scripts/build/setup.sh fio
	@scripts/build/pgo.sh
else
	@echo "build: compiling pflex ($(PROFILE))"
	@cargo build --locked --profile $(PROFILE) --package pflex --bin pflex
endif

.PHONY: library fio-engine test-fio ublk test-ublk
# With pflex, so that both use one build of their dependencies.
library: build ## compile the client library libpflex.so
ifndef USE_PGO
	@cargo build --locked --profile $(PROFILE) --package pflex --package pflex-client
endif
	@ln -sf libpflex.so $(dir $(PFLEX))libpflex.so.1

fio-engine: library ## compile fio-pflex.so, an engine for the installed fio
	@scripts/build/setup.sh fio
	@scripts/build/fio-engine.sh

test-fio: fio-engine ## fio verifies data through that engine
	@scripts/test/test-fio.sh

ublk: setup-build ## compile pflex-ublk, which attaches a volume as a block device
	@cargo build --locked --profile $(PROFILE) --package pflex-ublk --features kernel

test-ublk: setup build ublk ## pflex-ublk against the kernel's driver, as root; KERNEL=LINUX-IMAGE.deb uses a virtual machine
	@$(if $(KERNEL),scripts/build/setup.sh kernel && scripts/test/with-kernel.sh "$(KERNEL)") scripts/test/test-ublk.sh

up: build ## start a whole cluster on this machine: 3 MDMs, 3 SDSs, 1 SDC
	@$(PFLEX) up $(ARGS)

down: ## stop that cluster; its data stays (ARGS=--wipe removes it)
	@[ -x $(PFLEX) ] || { echo "error: $(PFLEX) is not built; if a cluster runs, give the PGO or PROFILE that it was started with" >&2; exit 1; }
	@$(PFLEX) down $(ARGS)

metrics-page: rocksdb ## write docs/METRICS.md anew after an instrument was changed
	@PFLEX_WRITE_METRICS_PAGE=1 cargo test --quiet --locked --package pflex --test metrics_page

check: rocksdb ## read only: format, clippy with warnings denied, shell scripts
	@echo "check: format"
	@cargo fmt --all --check
	@echo "check: shell scripts"
	@scripts/lint/check-shell.sh
	@echo "check: clippy"
	@cargo clippy --quiet --locked --workspace --all-targets -- -D warnings

test: setup check ## everything that must pass: the checks above and all tests
	@echo "test: all crates"
	@if cargo nextest --version >/dev/null 2>&1; \
	  then cargo nextest run --locked --workspace $(ARGS); \
	  else cargo test --quiet --locked --workspace $(ARGS); fi
	@echo "test: a real PowerFlex client"
	@PFLEX=$(abspath $(TARGET_DIR)/debug/pflex) scripts/test/test-powerflex.sh quick
	@echo "test: examples in the documentation"
	@cargo test --quiet --locked --workspace --doc

.PHONY: test-stalls
test-stalls: setup rocksdb ## the tests without retries, frozen at random moments; finds those that depend on timing
	@cargo nextest run --locked --workspace --profile stalls --config "target.'cfg(unix)'.runner='$(CURDIR)/scripts/test/stall.sh'" $(ARGS)

test-telemetry: setup build ## dashboards and alerts against a real cluster, collector and stores while things die; draws what they show
	@scripts/test/test-telemetry.sh $(ARGS)

.PHONY: test-powerflex bench-powerflex
test-powerflex: setup build ## PyPowerFlex, Ansible and Cinder from PyPI against a real cluster, also while its leader is killed
	@scripts/test/test-powerflex.sh $(ARGS)

bench-powerflex: setup build ## calls a second through the PowerFlex API
	@scripts/test/test-powerflex.sh load

deb: library ## Debian packages of the program with its library, and of its debug data, in target/deb
	@scripts/build/setup.sh deb
	@scripts/build/deb.sh $(ARGS)

test-deploy: library ## as root: packages, the three-server guide, containers, a rolling upgrade and back; PREVIOUS=BINARY saves a build
	@scripts/build/setup.sh deploy
	@PREVIOUS="$(PREVIOUS)" scripts/test/test-deploy.sh $(ARGS)

fuzz: rocksdb ## an hour of fuzzing on what comes in from the network; ARGS="--minutes 5 nbd" for less
	@scripts/test/fuzz.sh $(ARGS)

deny: ## licences, origins and advisories of all dependencies
	@scripts/lint/deny.sh

fix: rocksdb ## change the code so that `make check` passes, as far as tools can
	@echo "fix: format, then what clippy can mend"
	@cargo fmt --all
	@cargo clippy --quiet --locked --workspace --all-targets --fix --allow-dirty --allow-staged -- -D warnings
	@cargo fmt --all

demo: setup build ## a real file system through NBD while the leader and an SDS are killed
	@scripts/test/demo.sh $(ARGS)

acceptance: setup build ## kill things under load and measure the stalls; takes about nine minutes
	@scripts/test/acceptance.sh $(ARGS)

errands: setup build ## as root: an hour of an operator's errands on several hosts; the status must be right all the time
	@scripts/test/errands.py $(ARGS)

partitions: setup build ## as root: break the network between hosts in several ways; ARGS="--hosts --seconds 600" at random
	@mkdir -p $(TARGET_DIR)/scratch
	@dir=$$(mktemp -d $(TARGET_DIR)/scratch/partitions.XXXXXX); \
	  cargo run --quiet --locked --profile $(PROFILE) --package pflex-jepsen -- --pflex $(PFLEX) --dir $$dir $(or $(ARGS),--check all); \
	  rm -rf $$dir

bench: setup fio-engine ## six block jobs with fio; VITASTOR=BUILD-DIRECTORY and PEER="fio arguments" run them beside others
	@$(if $(VITASTOR),scripts/build/setup.sh peers)
	@scripts/bench/bench.sh --rounds 3 --library --costs $(if $(VITASTOR),--vitastor "$(VITASTOR)") $(if $(PEER),--peer "$(PEER)") $(ARGS)

.PHONY: bench-cores
bench-cores: setup build ## how the work spreads over 1, 2 and 4 data threads
	@scripts/bench/bench-cores.sh $(ARGS)

bench-rebuild: setup build ## redundancy after a server is lost for good, under load, with each rebuild policy
	@scripts/bench/bench-rebuild.sh $(ARGS)

bench-snapshots: setup build ## what snapshots and clones cost; ARGS="--ceph-pool rbd" measures a running Ceph beside it
	@scripts/bench/bench-snapshots.sh $(ARGS)

bench-store: setup build ## restart of a server with 100 GiB of chunks, and the memory they take
	@scripts/bench/bench-store.sh $(ARGS)

bench-fair: setup build ## 64 volumes on one client, each with an application: least and most IOPS
	@scripts/bench/bench-fair.sh $(ARGS)

bench-nbd: setup rocksdb ## the NBD hop alone, over memory, beside nbdkit's
	@cargo build --locked --profile $(PROFILE) --package pflex-sdc --example nbd_memory
	@scripts/bench/bench-nbd.sh $(ARGS)

bench-tls: setup build ## what it costs to encrypt data between hosts, in a network of its own; needs root
	@scripts/bench/bench-tls.sh $(ARGS)

bench-auth: setup build ## what authorisation costs per IO; compiles a second binary that authorises nothing, for this alone
	@cargo build --locked --profile $(PROFILE) --package pflex --bin pflex --features bench-no-auth --target-dir $(TARGET_DIR)/bench-no-auth
	@scripts/bench/bench-auth.sh --without $(TARGET_DIR)/bench-no-auth/$(PROFILE_DIR)/pflex $(ARGS)

bench-telemetry: setup build ## what sending traces, metrics and logs costs 4 KiB requests
	@scripts/bench/bench-telemetry.sh $(ARGS)

bench-mdm: build ## the MDMs beside three etcd members: writes, reads, leader kills, 100,000 volumes, 2,560 components
	@scripts/build/setup.sh peers
	@cargo build --locked --profile $(PROFILE) --package pflex-bench
	@BENCH_MDM=$${BENCH_MDM:-$(abspath $(TARGET_DIR))/$(PROFILE_DIR)/bench-mdm} scripts/bench/bench-mdm.sh --rounds 3 $(ARGS)

bench-console: setup build ## the console with 1,000 volumes and 200 viewers: first view, CPU, and from a fault to the page
	@scripts/bench/bench-console.sh $(ARGS)

clean: ## remove what was built here (the machine's RocksDB stays in the user's cache)
	@echo "clean: removing $(TARGET_DIR)"
	@cargo clean --quiet
