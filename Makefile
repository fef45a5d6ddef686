# The two commands are `make quickstart` and `make test`; `make help` lists the rest.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

BIN := out/bin
export PATH := $(CURDIR)/$(BIN):$(PATH)

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "%-14s %s\n", $$1, $$2 }' Makefile

setup: ## Install what is missing on a fresh Debian 12 machine with Rust
	scripts/setup

setup-tests: setup ## Install what only the tests need as well
	scripts/setup --tests

release: setup ## Build the static release binary, with LTO; fails above 50 MB
	scripts/release

build: setup ## Build a moderately optimised static binary, much faster
	SKIFF_PROFILE=quick scripts/release

package: release ## Build a .deb and a tarball with checksums in out/packages
	scripts/package

package-arm64: setup ## Cross-compile for arm64, smoke-test it under qemu, and package it
	scripts/setup --arm64
	SKIFF_ARCH=arm64 scripts/release
	scripts/smoke-test qemu-aarch64-static $(BIN)/skiff-arm64
	scripts/package $(BIN)/skiff-arm64

images: setup ## Build the container images of the demo and the tests
	cargo xtask images

image: release ## Build Skiff's OCI image, which runs a cluster in a container
	cargo xtask skiff-image

quickstart: build images ## Start a cluster of one node and show a real application on it
	scripts/quickstart

check: ## Check format, lints, tidy, quick tests
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --quiet -- --deny warnings
	cargo xtask tidy
	cargo nextest run --workspace --no-tests=pass

test: setup-tests ## Run everything that CI runs
	scripts/test

manual: setup-tests ## Build the manual in out/manual, and check its links
	scripts/manual

vm-test: setup-tests build ## Run the kernel tests in a virtual machine with Debian's kernel
	cargo xtask vm --skiff $(BIN)/skiff

bench: release images ## Run the benchmarks
	scripts/bench

bench-stock: setup-tests release images ## Benchmark Skiff beside the stock control plane and node
	scripts/bench-load skiff skiff-etcd stock
	SKIFF_BENCH_ONLY="fleet etcd" scripts/bench-load skiff-etcd3 stock-etcd3
	SKIFF_BENCH_ONLY=largest SKIFF_BENCH_PROXIES=50 scripts/bench-load skiff
	scripts/bench-node
	scripts/bench-idle

train-profile: setup-tests ## Record the profile that optimises the release build
	scripts/train-profile

soak: setup-tests release images ## Run the tests with larger counts (see docs/development/soak.md)
	cargo xtask images --applications
	cargo xtask skiff-image
	cargo build --workspace --all-targets --profile soak
	SKIFF_SOAK=20 SKIFF_BINARY=$(CURDIR)/target/soak/skiff cargo nextest run --workspace --profile soak --cargo-profile soak
	SKIFF_FUZZ_SECONDS=60 scripts/fuzz

fuzz: setup ## Fuzz every parser for ten minutes with cargo-fuzz
	scripts/fuzz

.PHONY: help setup setup-tests release build package package-arm64 image images quickstart check test manual vm-test bench bench-stock train-profile soak fuzz
