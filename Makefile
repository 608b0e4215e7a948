# The entry points for developers and CI. `make help` lists them.
# Builds go to cargo's usual target directory; lab images, tools and logs go to $(CACHE).

SHELL := /bin/bash
CACHE := $(or $(DROVER_CACHE),$(HOME)/.cache/drover)
export DROVER_CACHE := $(CACHE)
export CARGO_TARGET_DIR ?= $(CURDIR)/target
export PATH := $(HOME)/.cargo/bin:$(CACHE)/tools/bin:$(PATH)
LAB := $(CARGO_TARGET_DIR)/debug/drover-lab
# The benchmarks measure the programs as they are released.
RELEASE := $(CARGO_TARGET_DIR)/release
BENCH := $(RELEASE)/drover-lab
BUILD_BENCH := scripts/build release --features drover-e2e/bench
# With AGAINST=COMMIT, the peer of some benchmarks is that commit of Drover.
PEER = $(if $(AGAINST),--against "$$(scripts/released $(AGAINST) bench)")

.DEFAULT_GOAL := help
.PHONY: help setup setup-build setup-demo check scenario docs site features build build-lab build-bench packages release image test test-ci test-long fuzz demo sandbox \
	bench-native bench-migration bench-disk bench-ahci bench-zfs bench-net bench-addresses bench-boot bench-scale bench-store bench-api \
	bench-backup bench-retention bench-balance bench-import lab-up lab-down lint fmt

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: ## Install the packages for building and for the lab (Debian 12 or 13, as root)
	@scripts/setup
	@scripts/console

setup-build:
	@scripts/setup build
	@scripts/console

setup-demo:
	@scripts/setup demo
	@scripts/console

build: setup-build ## Build all programs
	@scripts/build

build-lab: setup
	@scripts/build lab

build-bench: setup
	@$(BUILD_BENCH)

packages: setup-build ## Build the Debian packages, the RPMs, the controller's OCI image and the Helm chart in dist/
	@packaging/build dist

release: setup-build ## Build and sign all files of a release in dist/release/ (DROVER_SIGNING_KEY=FINGERPRINT)
	@packaging/release dist/release

image: setup ## Build the lab's Debian 13 cloud image and print its path
	@ls "$$(e2e/image/ensure debian13)"/debian13.*

check: setup-build ## Format, lints, unit tests and simulations; needs neither root nor QEMU
	@scripts/test check

test: setup-demo ## Run the unit tests, short simulations, tests with real controllers, and one lab with real guests
	@scripts/test quick

test-ci: setup ## Run the rest of CI: lints, long simulations, tests that need root or tools, clients, chart and short lab scenarios
	@scripts/test lint unit lab

test-long: setup ## Run or resume the long scenarios (ARGS=--report shows their results, ARGS=--help the options)
	@scripts/test-long $(ARGS)

fuzz: setup-build ## Run the fuzz targets whose name contains NAME, by default all (SECONDS_EACH=120)
	@scripts/fuzz $(or $(SECONDS_EACH),120) $(NAME)

scenario: build-lab ## Run the lab scenarios whose name contains a word of NAME
	cargo test --workspace --test lab -- --ignored $(or $(NAME),$(error give NAME=WORD; NAME=--list lists the scenarios))

demo: $(if $(filter racks,$(NETWORK)),setup,setup-demo) ## Drain a node under load while the leader and an agent are killed (GUEST=small|debian, NETWORK=bridged|rented|racks, KEEP=1)
	@scripts/build demo
	@$(LAB) --name demo demo $(if $(KEEP),--keep) $(if $(GUEST),--guest $(GUEST)) $(if $(NETWORK),--network $(NETWORK)) $(if $(STALL),--stall $(STALL))

sandbox: setup-build ## Start a controller with simulated nodes and VPSes, without root or QEMU (ARGS=--help lists the options)
	@scripts/progress cargo build --workspace --bin drover-controller --bin vpsctl --example sandbox
	@exec $(CARGO_TARGET_DIR)/debug/examples/sandbox $(ARGS)

bench-native: build-bench ## Compare the data paths with QEMU, fio and plain copies on real cores (RUNS=3, ONLY=memory,sparse,mirror,moves,broken,share,database,disk,flushes,threads,routed,nat,connect; AGAINST=COMMIT)
	@. scripts/lib.sh && need fio iperf3
	@$(BUILD_BENCH) --example bench_vmm --example bench_network
	$(BENCH) bench native --runs $(or $(RUNS),3) $(if $(ONLY),--only $(ONLY)) $(PEER)

bench-migration: build-bench ## Compare live migration with QEMU and in-place upgrades, and Xen with virtio guests (RUNS=10)
	$(BENCH) --name bench bench migration $(if $(RUNS),--runs $(RUNS))

bench-disk: build-bench ## Compare disk I/O with QEMU, and Xen with virtio guests (RUNS=10)
	$(BENCH) --name bench bench disk $(if $(RUNS),--runs $(RUNS))
	$(BENCH) --name bench bench disk --direct --compare qemu $(if $(RUNS),--runs $(RUNS))

bench-ahci: build-bench ## Compare disk I/O and VM exits of AHCI with QEMU's (RUNS=10)
	$(BENCH) --name bench bench disk --sata --direct $(if $(RUNS),--runs $(RUNS))

bench-zfs: build-bench ## Compare disk I/O on a zvol with QEMU (RUNS=10)
	$(BENCH) --name bench bench disk --zfs --direct $(if $(RUNS),--runs $(RUNS))

bench-net: build-bench ## Compare network throughput, packet rate and latency with QEMU and vhost-net, or with its e1000 (RUNS=10, E1000=1)
	$(BENCH) --name bench bench net $(if $(E1000),--e1000 --generic-kernel) $(if $(RUNS),--runs $(RUNS))

bench-addresses: setup ## Compare allocating an address in a full and in an empty network
	cargo test --workspace --lib -- --ignored --nocapture --test-threads 1 allocation_speed

bench-boot: build-bench ## Compare boot time and memory overhead with QEMU: direct, BIOS and UEFI (RUNS=10)
	$(BENCH) --name bench bench boot $(if $(RUNS),--runs $(RUNS))

bench-balance: setup-build ## Compare a day of automatic balancing with Ganeti's hbal (TRACE=FILE or FOLDER, RUNS=1)
	@. scripts/lib.sh && need ganeti-htools
	@scripts/progress cargo build --release --workspace --example bench_balance
	@$(RELEASE)/examples/bench_balance $(if $(TRACE),--trace "$(TRACE)") $(if $(RUNS),--runs $(RUNS))

bench-scale: setup ## Measure the controllers with 1,000 simulated agents and up to 100,000 domains (ARGS=--only-backups)
	@$(BUILD_BENCH) --example bench_backups
	$(BENCH) bench scale $(ARGS)

bench-retention: setup-build ## Run controllers and a simulated fleet for 640 days, and check that their memory and disk use become level
	cargo test --release --workspace --test api -- --ignored --nocapture retention::

bench-store: setup ## Compare committed writes per second with etcd (RUNS=10)
	@scripts/tool etcd-server >/dev/null
	@$(BUILD_BENCH)
	$(BENCH) bench store $(if $(RUNS),--runs $(RUNS))

bench-api: setup ## Compare REST with gRPC and the Hetzner-compatible API at 100,000 domains, and time search and the web UI's pages (RUNS=10, AGAINST=COMMIT)
	@e2e/clients/setup
	@$(BUILD_BENCH)
	$(BENCH) bench api $(if $(RUNS),--runs $(RUNS)) $(PEER)
ifndef AGAINST
	DROVER_BENCH_CONTROLLER=$(abspath $(RELEASE))/drover-controller cargo test --workspace --test api -- \
		--ignored --nocapture --test-threads 1 benchmark_a_write every_read_of_a_full_tenant
endif

bench-backup: setup ## Compare backup and restore with restic on one S3 server (RUNS=5, RESTIC=another binary)
	@$(BUILD_BENCH) --example bench_client
	crates/backup/bench --client $(RELEASE)/examples/bench_client $(if $(RUNS),--runs $(RUNS)) \
		--restic "$(or $(RESTIC),$$(scripts/tool restic)/usr/bin/restic)"

bench-import: build-bench ## Compare importing a .qcow2.xz with xz -d and qemu-img convert (RUNS=10)
	$(BENCH) bench import $(if $(RUNS),--runs $(RUNS))

lab-up: build-lab ## Start three empty lab hosts
	$(LAB) up
	@echo "try: $(LAB) status; $(LAB) ssh host1; $(LAB) console host1; $(LAB) cut host1; make lab-down"

lab-down: ## Stop the labs of lab-up and demo KEEP=1
	@for name in lab demo; do $(LAB) --name $$name down; done

lint: setup-build ## Run all static checks: those of check, plus rustdoc and dependencies
	@scripts/test lint

fmt: ## Format the code
	cargo fmt --all

docs: setup-build ## Regenerate the reference pages in docs/
	UPDATE_EXPECT=1 cargo test --quiet --workspace --tests generated_page

site: ## Build the manual as a searchable site in target/site
	@scripts/site

features: ## Regenerate build/features/Cargo.toml after changing dependencies
	@. scripts/lib.sh && . scripts/env.sh && cargo_tool cargo-hakari && cargo hakari generate
