# Tricorn's two commands are `make up` and `make test`; `make help` lists the rest.
.DEFAULT_GOAL := help
SHELL := /bin/bash

TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
TRICORN := $(TARGET)/release/tricorn
DIST := $(TARGET)/tricorn
DATA_DIR ?= tricorn-data
MINUTES ?= 60
CARGO := cargo
ARM64 := aarch64-unknown-linux-gnu

.PHONY: help up down status example build dist dist-pgo package package-arm64 test test-long test-systemd conformance lint fix bench sim jepsen fuzz setup-build setup-dist setup-run setup-test setup-lint

help: ## List the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-13s %s\n", $$1, $$2}'

up: setup-run build ## Install what is missing, build, start three servers and two workers on this machine
	$(TRICORN) up --detach --data-dir $(DATA_DIR)

down: ## Stop the cluster of `make up`; its data stays in DATA_DIR
	$(TRICORN) down --data-dir $(DATA_DIR)

status: ## Show the cluster of `make up`
	$(TRICORN) status --data-dir $(DATA_DIR)

example: ## Run a web front end with PostgreSQL on the cluster of `make up`
	deploy/example $(TRICORN) $(DATA_DIR)

build: setup-build ## Build the release binary
	$(CARGO) build --release --package tricorn

dist: setup-build ## Build target/tricorn, the binary to install, with link-time optimization
	$(CARGO) build --profile dist --package tricorn
	install $(TARGET)/dist/tricorn $(DIST)

dist-pgo: setup-build setup-dist ## The same with profile-guided optimization and BOLT: 90 minutes on two cores, and 11 GiB
	deploy/dist $(TARGET) $(DIST)

package: dist ## Build a .deb and a tarball with an install script, in target/package
	@deploy/setup package
	deploy/package $(DIST) $(TARGET)/package

# jemalloc must be built for the largest page size that it may meet, and arm64 kernels have up to 64 KiB.
package-arm64: build ## The same for arm64, cross-compiled on amd64
	@deploy/setup package arm64
	rustup target add $(ARM64)
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc JEMALLOC_SYS_WITH_LG_PAGE=16 \
	  $(CARGO) build --profile dist --package tricorn --target $(ARM64)
	NATIVE=$(TRICORN) deploy/package $(TARGET)/$(ARM64)/dist/tricorn $(TARGET)/package

test: setup-build setup-run setup-test ## Install what the tests need and run all but the long ones
	deploy/run-tests

test-long: setup-build setup-run setup-test ## Run the long simulations, fault runs and comparisons: after any change to the store, mvcc or etcd-api
	PROFILE=release deploy/run-tests --ignored

test-systemd: build ## Install, restart, upgrade and remove the packages under a real systemd, in a container (root)
	@deploy/setup package systemd client
	deploy/systemd/test $(TRICORN)

conformance: setup-run build ## Run Kubernetes' conformance tests, from the programs in E2E, against a fresh cluster (root)
	deploy/conformance $(TRICORN) "$(E2E)" $(TARGET)/conformance $(UP_FLAGS)

lint: setup-build setup-lint ## Check formatting, clippy, scripts, licences and the crates' layers; writes nothing
	$(CARGO) fmt --all --check
	$(CARGO) clippy --locked --workspace --all-targets --features tricorn-fuzz/guided -- -D warnings
	$(CARGO) xtask check
	$(CARGO) xtask schema-tables --check protobuf
	deploy/lint-scripts
	deploy/cargo-deny --log-level error check bans licenses sources

fix: setup-build ## Format, and apply clippy's fixes
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

bench: setup-run setup-test dist ## Benchmark side by side with Debian's etcd, upstream's control plane, kubelet, kube-proxy and CoreDNS in the same run
	upstream=$$(deploy/upstream) && coredns=$$(deploy/conda coredns=1.8.4) && node=$$(deploy/conda kubernetes-node=1.34.3) && \
	  $(DIST) bench report $${upstream:+--upstream $$upstream --kube-apiserver $$upstream/kube-apiserver --kube-proxy $$upstream/kube-proxy} \
	    $${coredns:+--coredns $$coredns/coredns} $${node:+--kubelet $$node/kubelet}

sim: setup-build ## Simulate the store with SEEDS seeds (1000), starting at SEED (1)
	$(CARGO) run --release --package tricorn-sim -- --seeds $(or $(SEEDS),1000) --seed $(or $(SEED),1)

jepsen: setup-run setup-test build ## Workloads, faults and checkers against real members, for MINUTES (root); runs are kept in jepsen-store
	$(CARGO) run --release --package tricorn-jepsen -- soak --binary $(abspath $(TRICORN)) --minutes $(MINUTES)

fuzz: setup-build ## Fuzz the parsers in READERS (all) with libFuzzer, for SECONDS_EACH (60) each
	@deploy/setup fuzz
	deploy/fuzz $(TARGET) $(or $(SECONDS_EACH),60) $(READERS)

setup-build:
	@deploy/setup build

setup-dist:
	@deploy/setup dist client

setup-run:
	@deploy/setup run client

setup-test:
	@deploy/setup test

setup-lint:
	@deploy/setup lint
