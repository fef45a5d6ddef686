# shellcheck shell=bash
# What scripts/test and scripts/checks/release-test share. They source it in the repository's root.
export PATH="$PWD/out/bin:$PATH"

# One static build serves the unit, end-to-end and VM tests and the quickstart.
target=$(rustc --print host-tuple)
static=(--target "$target" --config .cargo/release.toml)
built=target/$target/checked
export RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc-quick-tests

# Runs a command and prints its time, so that a slow step is seen before it is a problem.
step() { # step NAME COMMAND…
  local name=$1 start=$SECONDS
  shift
  echo "== $name"
  "$@"
  echo "== $name: $((SECONDS - start)) s, $(df --output=avail -h . | tail -1 | tr -d ' ') of disk left"
}

build_tests() {
  cargo build --workspace --all-targets --profile checked "${static[@]}" --quiet
}

build_images() {
  "$built/xtask" images --applications
  "$built/xtask" skiff-image
}

run_tests() { # run_tests NEXTEST_FLAG…
  SKIFF_BINARY="$PWD/out/bin/skiff" cargo nextest run --workspace --profile ci --cargo-profile checked "${static[@]}" "$@"
}
