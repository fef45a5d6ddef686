//! The libFuzzer entry point, run by `scripts/fuzz`. One binary serves all targets; `SKIFF_FUZZ_TARGET` selects one.

#![no_main]

use std::sync::LazyLock;

use fuzz::Target;
use fuzz::limits::{self, MAX_CPU_TIME};

/// How much slower code may be with coverage instrumentation.
const SLOWDOWN: u32 = 10;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("SKIFF_FUZZ_TARGET").unwrap_or_default();
    Target::named(&name).unwrap_or_else(|| panic!("SKIFF_FUZZ_TARGET: no target named {name:?}"))
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Err(violation) = limits::check(&TARGET, input, MAX_CPU_TIME * SLOWDOWN) {
        panic!("{}: the input {violation}", TARGET.name);
    }
});
