//! Links libseccomp statically into static builds. Its bindings ask for the shared library unless a variable names the
//! archive's directory, which differs by architecture. The linker takes the first directory that has either.

use std::env::var;
use std::path::Path;

#[expect(clippy::disallowed_methods, reason = "a build script runs the linker, not a host program")]
fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let features = var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    if !features.split(',').any(|feature| feature == "crt-static") {
        return;
    }

    let linker = var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let found = std::process::Command::new(linker).arg("-print-file-name=libseccomp.a").output();
    let archive = String::from_utf8(found.expect("the linker runs").stdout).expect("its path is UTF-8");
    let archive = archive.trim();

    let out = var("OUT_DIR").expect("cargo names the output directory");
    std::fs::copy(archive, Path::new(&out).join("libseccomp.a")).expect("libseccomp-dev is installed");
    println!("cargo::rerun-if-changed={archive}");
    println!("cargo::rustc-link-search=native={out}");
}
