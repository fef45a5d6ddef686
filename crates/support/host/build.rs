//! Builds the two small static programs that Skiff carries: `pause`, which holds a sandbox, and the monitor of a container,
//! which is also its launcher.
//! They are compiled here rather than shipped, so that the repository holds their source and no binary.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    for source in ["build.rs", "pause", "monitor"] {
        println!("cargo::rerun-if-changed={source}");
    }
    for shared in ["architecture", "plan", "protocol"] {
        println!("cargo::rerun-if-changed=src/containers/{shared}.rs");
    }

    compile("pause", "pause/pause.rs", &["-Clink-arg=-nostartfiles", "-Clink-arg=-nostdlib"]);
    let monitor = compile("monitor", "monitor/main.rs", &["-Clto=fat"]);
    compress(&monitor).expect("the output directory is writable");
}

/// The monitor has its own copy of the C library, and is only needed once, to be written to the disk.
fn compress(program: &Path) -> std::io::Result<u64> {
    let mut encoder = flate2::read::DeflateEncoder::new(File::open(program)?, flate2::Compression::best());
    std::io::copy(&mut encoder, &mut File::create(program.with_extension("z"))?)
}

#[expect(clippy::disallowed_methods, reason = "a build script runs the compiler, not a host program")]
fn compile(name: &str, source: &str, flags: &[&str]) -> PathBuf {
    let compiler = std::env::var_os("RUSTC").expect("cargo names the compiler");
    let target = std::env::var("TARGET").expect("cargo names the target");
    let out =
        PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo names the output directory")).join(name);

    let status = Command::new(compiler)
        .args(["--edition=2024", "--crate-type=bin", "--crate-name", name, "--target", &target])
        // Without relocations, all processes share nearly all pages.
        .args(["-Cpanic=abort", "-Copt-level=s", "-Cstrip=symbols", "-Crelocation-model=static"])
        .arg("-Ctarget-feature=+crt-static")
        .args(flags)
        .args(["-Clink-arg=-static", "-Clink-arg=-Wl,--build-id=none,-z,noseparate-code"])
        .args(std::env::var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")))
        .arg("-o")
        .arg(&out)
        .arg(source)
        .status()
        .expect("the compiler that builds this crate can be started");
    assert!(status.success(), "building {source} failed: {status}");
    out
}
