//! Linker arguments for the binary.

use std::env::var;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");

    // src/unwinding.rs takes their place.
    for function in ["_Unwind_Find_FDE", "__register_frame_info", "__deregister_frame_info"] {
        println!("cargo:rustc-link-arg=-Wl,--wrap={function}");
    }

    let variable_equals = |name: &str, value: &str| var(name).is_ok_and(|found| found == value);
    // Only where Rust itself links with lld, which knows how.
    if !variable_equals("TARGET", "x86_64-unknown-linux-gnu") || !variable_equals("PROFILE", "release") {
        return;
    }
    // One copy of functions that are the same: every component decodes the same kinds of objects, and each crate brings its
    // own copy of that code.
    println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
}
