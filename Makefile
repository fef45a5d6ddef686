# The two commands are `make quickstart` and `make test`; `make help` lists the rest.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
# Prerequisites run in their order: set-up names missing packages before anything is compiled.
.NOTPARALLEL:

BIN := out/bin
export PATH := $(CURDIR)/$(BIN):$(PATH)

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "%-14s %s\n", $$1, $$2 }' Makefile

setup: ## Install what it takes to develop Skiff
	scripts/setup

setup-tests: ## Install what only the tests need as well
	scripts/setup --tests

setup-build setup-package setup-quickstart:
	scripts/setup --$(@:setup-%=%)

release: setup-build ## Build the static release binary, with LTO; fails above 50 MB
	scripts/release

build: setup-build ## Build a barely optimised static binary, much faster
	SKIFF_PROFILE=quick scripts/release

package: setup-package release ## Build a .deb, an RPM and a tarball with checksums in out/packages
	scripts/package

release-arm64: ## Cross-compile the release binary for arm64
	scripts/setup --arm64
	SKIFF_ARCH=arm64 scripts/release

package-arm64: release-arm64 ## Smoke-test that binary under qemu, and package it
	scripts/checks/smoke-test qemu-aarch64-static $(BIN)/skiff-arm64
	scripts/package $(BIN)/skiff-arm64

images: setup-quickstart ## Build the container images of the demo and the tests
	cargo xtask images

image: setup-package release ## Build Skiff's OCI image, which runs a cluster in a container
	cargo xtask skiff-image

quickstart: setup-quickstart build images ## Start a cluster of one node and show a real application on it
	scripts/quickstart

check: ## Check format, lints, tidy, quick tests
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --quiet -- --deny warnings
	cargo xtask tidy
	cargo nextest run --workspace --no-tests=pass

try: ## Compile an edit incrementally, and run the end-to-end tests whose names contain TEST
	scripts/try $(TEST)

test: ## Run what CI runs for each change, or only TEST_PART=lint, unit, cluster or vm
	scripts/test $(TEST_PART)

test-full: ## Run that and all slow or random checks, or only one TEST_PART of those (see CONTRIBUTING.md)
	scripts/test --full $(TEST_PART)

release-test: setup-tests package ## Run the end-to-end and upgrade tests on the packaged binary
	scripts/checks/release-test

manual: setup-tests ## Build the manual in out/manual, and check its links
	scripts/checks/manual

vm-test: setup-tests build ## Run the kernel tests in a virtual machine with Debian's kernel
	cargo xtask vm --skiff $(BIN)/skiff

arm64-test: build release-arm64 ## Run a server with pods on the arm64 binary, in a virtual machine
	scripts/checks/other-hosts/run arm64

bench: setup release images ## Run the benchmarks
	scripts/bench

bench-stock: setup-tests release images ## Benchmark Skiff beside the stock control plane and node
	cargo xtask images --applications
	scripts/bench-stock

train-profile: setup-tests ## Record the profile that optimises the release build
	scripts/releasing/train-profile

record-order: setup-tests images ## Record which functions the release build links side by side
	SKIFF_PGO=off scripts/release
	scripts/releasing/record-order

soak: setup-tests release images ## Run the tests with larger counts (see docs/development/soak.md)
	cargo xtask images --applications
	cargo xtask skiff-image
	cargo build --workspace --all-targets --profile soak
	SKIFF_SOAK=20 SKIFF_TEST_FULL=1 SKIFF_BINARY=$(CURDIR)/target/soak/skiff cargo nextest run --workspace --profile soak --cargo-profile soak
	scripts/bench-churn
	scripts/checks/systemd-vm/run small_machine
	SKIFF_FUZZ_SECONDS=60 scripts/fuzz

fuzz: setup ## Fuzz every parser for ten minutes with cargo-fuzz
	scripts/fuzz

.PHONY: help setup setup-tests setup-build setup-package setup-quickstart release build package package-arm64 image images quickstart
.PHONY: check try test test-full release-test manual vm-test bench bench-stock train-profile record-order soak fuzz release-arm64 arm64-test
