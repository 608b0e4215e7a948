# Everything a newcomer and the CI call. `make help` lists the targets.
# What is slow to make (cargo's target folder, the lab's images) is kept in $(CACHE).

SHELL := /bin/bash
CACHE := $(or $(DROVER_CACHE),$(HOME)/.cache/drover)
export DROVER_CACHE := $(CACHE)
export CARGO_TARGET_DIR ?= $(CACHE)/target
export PATH := $(HOME)/.cargo/bin:$(CACHE)/tools/bin:$(PATH)
BIN := $(CARGO_TARGET_DIR)/debug
LAB := $(BIN)/drover-lab

.DEFAULT_GOAL := help
.PHONY: help setup build build-lab packages image test test-long demo bench-migration bench-disk bench-boot \
	bench-scale bench-store bench-api lab-up lab-down lint fmt

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: ## Install what building and the lab need (Debian 12 or 13, as root)
	@scripts/setup
	@scripts/console

build: setup ## Build all programs
	@scripts/build

build-lab: setup
	@scripts/build lab

packages: setup ## Debian packages, the controller's OCI image and the Helm chart, in dist/
	@packaging/build dist

image: setup ## Build the Debian 13 image that the lab's VPSes are made of, and say where it is
	@ls "$$(e2e/image/ensure debian13)"/debian13.*

test: setup ## All tests but the longest: format, lints, licences, unit tests, simulation, chart, lab
	@scripts/test

test-long: setup ## The longest tests, which `make test` leaves out: the setup on bare systems, an upgrade from each release, installations, and more of the lab
	@scripts/test long

demo: build-lab ## Drain a node of its VPSes under load, kill the leader, count what the clients saw (KEEP=1 leaves it running)
	$(LAB) --name demo demo $(if $(KEEP),--keep)

bench-migration: build-lab ## Move a busy guest with Drover and with QEMU in turn, then a Xen and a virtio guest: time, pause, ratios (RUNS=10)
	$(LAB) --name bench bench migration $(if $(RUNS),--runs $(RUNS))

bench-disk: build-lab ## fio in a guest on a thin volume with Drover and with QEMU in turn, then in a Xen and a virtio guest: ratios (RUNS=10)
	$(LAB) --name bench bench disk $(if $(RUNS),--runs $(RUNS))

bench-boot: build-lab ## Boot a guest with Drover and with QEMU in turn, directly, by BIOS and by UEFI: time, memory, ratios (RUNS=10)
	$(LAB) --name bench bench boot $(if $(RUNS),--runs $(RUNS))

bench-scale: setup ## Three controllers, 1,000 simulated agents, up to 100,000 domains: calls a second, memory, failover
	@scripts/build release
	$(CARGO_TARGET_DIR)/release/drover-lab bench scale

bench-store: setup ## Committed writes a second: three controllers and three members of etcd in turn (RUNS=10)
	@scripts/tool etcd-server >/dev/null
	@scripts/build release
	$(CARGO_TARGET_DIR)/release/drover-lab bench store $(if $(RUNS),--runs $(RUNS))

bench-api: setup ## Get, list and order by gRPC and by REST with 100,000 domains, and the console's first page (RUNS=10)
	@e2e/clients/setup
	@scripts/build release
	$(CARGO_TARGET_DIR)/release/drover-lab bench api $(if $(RUNS),--runs $(RUNS))

lab-up: build-lab ## Start a lab of three hosts by hand
	$(LAB) up
	@echo "try: $(LAB) status; $(LAB) ssh host1; $(LAB) console host1; $(LAB) cut host1; make lab-down"

lab-down: ## Take down the labs that were started with lab-up or demo KEEP=1
	@for name in lab demo; do $(LAB) --name $$name down; done

lint: setup ## Format check, clippy, licences and sources of dependencies
	@scripts/test lint

fmt: ## Format the code
	cargo fmt --all
