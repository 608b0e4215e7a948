# The entry points for developers and CI. `make help` lists them.
# Builds go to cargo's usual target directory; lab images, tools and logs go to $(CACHE).

SHELL := /bin/bash
CACHE := $(or $(DROVER_CACHE),$(HOME)/.cache/drover)
export DROVER_CACHE := $(CACHE)
export CARGO_TARGET_DIR ?= $(CURDIR)/target
export PATH := $(HOME)/.cargo/bin:$(CACHE)/tools/bin:$(PATH)
BIN := $(CARGO_TARGET_DIR)/debug
LAB := $(BIN)/drover-lab
BENCH := --features drover-e2e/bench

.DEFAULT_GOAL := help
.PHONY: help setup setup-build check scenario docs site features build build-lab build-bench packages release image test test-long fuzz demo \
	bench-native bench-drain bench-migration bench-disk bench-zfs bench-net bench-routing bench-addresses bench-boot bench-scale bench-store bench-api \
	bench-backup bench-failover bench-replicas bench-paravirtual bench-import lab-up lab-down lint fmt

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: ## Install the packages for building and for the lab (Debian 12 or 13, as root)
	@scripts/setup
	@scripts/console

setup-build:
	@scripts/setup build
	@scripts/console

build: setup-build ## Build all programs
	@scripts/build

build-lab: setup
	@scripts/build lab

build-bench: setup
	@scripts/build demo $(BENCH)

packages: setup-build ## Build the Debian packages, the controller's OCI image and the Helm chart in dist/
	@packaging/build dist

release: setup-build ## Build and sign all files of a release in dist/release/ (DROVER_SIGNING_KEY=FINGERPRINT)
	@packaging/release dist/release

image: setup ## Build the lab's Debian 13 cloud image and print its path
	@ls "$$(e2e/image/ensure debian13)"/debian13.*

check: setup-build ## Format, lints, unit tests and simulations; needs neither root nor QEMU
	@scripts/test check

test: setup ## Run the CI suite: all lints, unit tests, simulations, clients, chart and short lab scenarios
	@scripts/test

test-long: setup ## Run or resume the long scenarios (ARGS=--report shows their results, ARGS=--help the options)
	@scripts/test-long $(ARGS)

fuzz: setup-build ## Run the fuzz targets whose name contains NAME, by default all (SECONDS_EACH=120)
	@scripts/fuzz $(or $(SECONDS_EACH),120) $(NAME)

scenario: build-lab ## Run the lab scenarios whose name contains a word of NAME
	cargo test --workspace --test lab -- --ignored $(or $(NAME),$(error give NAME=WORD; NAME=--list lists the scenarios))

demo: setup ## Drain a node under load while the leader is killed, and report the downtime (KEEP=1 keeps the lab, NETWORK=bridged|rented|racks)
	@scripts/build demo
	$(LAB) --name demo demo $(if $(KEEP),--keep) $(if $(NETWORK),--network $(NETWORK))

bench-native: build-bench ## Compare the data paths with QEMU, fio and plain copies on real cores (RUNS=3, ONLY=memory,sparse,mirror,disk,flushes,routed,nat,connect)
	@. scripts/lib.sh && need fio iperf3
	@scripts/progress cargo build --release --workspace --example bench_vmm --example bench_network
	$(LAB) bench native --runs $(or $(RUNS),3) $(if $(ONLY),--only $(ONLY))

bench-drain: build-bench ## Time the waits before and between the migrations of a drain (RUNS=10)
	$(LAB) --name bench bench drain $(if $(RUNS),--runs $(RUNS))

bench-migration: build-bench ## Compare live migration with QEMU and in-place upgrades, and Xen with virtio guests (RUNS=10)
	$(LAB) --name bench bench migration $(if $(RUNS),--runs $(RUNS))

bench-disk: build-bench ## Compare disk I/O with QEMU, and Xen with virtio guests (RUNS=10)
	$(LAB) --name bench bench disk $(if $(RUNS),--runs $(RUNS))
	$(LAB) --name bench bench disk --direct --compare qemu $(if $(RUNS),--runs $(RUNS))

bench-zfs: build-bench ## Compare disk I/O on a zvol with QEMU (RUNS=10)
	$(LAB) --name bench bench disk --zfs --direct $(if $(RUNS),--runs $(RUNS))

bench-net: build-bench ## Compare network throughput, packet rate and latency with QEMU and vhost-net, and routed with bridged (RUNS=10, ONLY=qemu|routed)
	$(if $(filter-out qemu routed,$(ONLY)),$(error ONLY=$(ONLY): qemu or routed is accepted))
	$(if $(filter qemu,$(ONLY)),,$(LAB) --name bench bench net-routed $(if $(RUNS),--runs $(RUNS)))
	$(if $(filter routed,$(ONLY)),,$(LAB) --name bench bench net $(if $(RUNS),--runs $(RUNS)))

bench-routing: build-bench ## Compare a migration's ping gap in bridged, routed, BGP and private networks (RUNS=10, SWITCH_SECONDS=60)
	$(LAB) --name bench bench routing $(if $(RUNS),--runs $(RUNS)) $(if $(SWITCH_SECONDS),--switch-seconds $(SWITCH_SECONDS))

bench-addresses: setup ## Compare allocating an address in a full and in an empty network
	cargo test --workspace --lib -- --ignored --nocapture --test-threads 1 allocation_speed

bench-boot: build-bench ## Compare boot time and memory overhead with QEMU: direct, BIOS and UEFI (RUNS=10)
	$(LAB) --name bench bench boot $(if $(RUNS),--runs $(RUNS))

bench-scale: setup ## Measure the controllers with 1,000 simulated agents and up to 100,000 domains
	@scripts/build release $(BENCH) --example bench_backups
	$(CARGO_TARGET_DIR)/release/drover-lab bench scale

bench-store: setup ## Compare committed writes per second with etcd (RUNS=10)
	@scripts/tool etcd-server >/dev/null
	@scripts/build release $(BENCH)
	$(CARGO_TARGET_DIR)/release/drover-lab bench store $(if $(RUNS),--runs $(RUNS))

bench-api: setup ## Compare REST with gRPC and the Hetzner-compatible API at 100,000 domains, and time search and the web UI's pages (RUNS=10)
	@e2e/clients/setup
	@scripts/build release $(BENCH)
	$(CARGO_TARGET_DIR)/release/drover-lab bench api $(if $(RUNS),--runs $(RUNS))

bench-backup: setup ## Compare backup and restore with restic on one S3 server (RUNS=5, RESTIC=another binary)
	cargo build --package drover-backup --example bench_client
	crates/backup/bench --client $(BIN)/examples/bench_client $(if $(RUNS),--runs $(RUNS)) \
		--restic "$(or $(RESTIC),$$(scripts/tool restic)/usr/bin/restic)"

bench-failover: build-bench ## Time a guest's automatic restart on another node after a power cut
	$(LAB) --name bench bench failover $(if $(RUNS),--runs $(RUNS))

bench-paravirtual: build-bench ## Compare boot time and downtime on PVM and hardware nodes (see docs/paravirtual.md; RUNS=5)
	$(LAB) --name bench bench paravirtual --runs $(or $(RUNS),5)

bench-replicas: build-bench ## Time a drain and a restart with a ZFS replica, and measure the size of an update (RUNS=3)
	$(LAB) --name bench bench replicas --runs $(or $(RUNS),3)

bench-import: build-bench ## Compare importing a .qcow2.xz with xz -d and qemu-img convert (RUNS=10)
	$(LAB) bench import $(if $(RUNS),--runs $(RUNS))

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
