//! Linker arguments for the binary.

use std::env::var;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");

    // src/unwinding.rs takes their place.
    for function in ["_Unwind_Find_FDE", "__register_frame_info", "__deregister_frame_info"] {
        println!("cargo:rustc-link-arg=-Wl,--wrap={function}");
    }

    let variable = |name: &str| var(name).unwrap_or_default();
    if variable("CARGO_CFG_TARGET_FEATURE").contains("crt-static") {
        println!("cargo:rerun-if-changed=unwind-tables.ld");
        println!("cargo:rustc-link-arg-bins=-T{}/unwind-tables.ld", variable("CARGO_MANIFEST_DIR"));
    }

    // Rust links these targets with lld, which knows how.
    if !variable("TARGET").ends_with("-unknown-linux-gnu") || variable("PROFILE") != "release" {
        return;
    }
    // One copy of functions that are the same: every component decodes the same kinds of objects, and each crate brings its
    // own copy of that code.
    println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
    // The linker of `scripts/release` reads it.
    println!("cargo:rerun-if-changed=link-order.txt");
}
