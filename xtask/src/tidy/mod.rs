//! Checks of the code's structure: dependencies between crates, the order of their parts, import cycles, unified library
//! features, module documentation, limits on decompression, blocking calls, what `cargo install` needs, and file and function lengths.
//! Formatting and lints are left to rustfmt and clippy.

mod blocking;
mod cycles;
mod decompression;
mod dependencies;
mod features;
mod imports;
mod lengths;
mod parts;
mod plain_build;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

/// Runs every check and reports all findings at once.
pub fn run(repository: &Path) -> Result<()> {
    let files = sources(repository)?;
    let packages = dependencies::packages(repository)?;
    let mut findings = dependencies::check(&packages)?;
    let names: Vec<String> =
        packages.iter().filter_map(|package| Some(package["name"].as_str()?.to_owned())).collect();
    findings.extend(features::check(repository, &names)?);
    findings.extend(check_imports(repository, &files)?);
    findings.extend(parts::check_directories(&files));
    findings.extend(undocumented(repository, &files)?);
    findings.extend(unescaped_clients(repository, &files)?);
    findings.extend(decompression::check(repository, &files)?);
    findings.extend(blocking::check(repository, &files)?);
    findings.extend(plain_build::check(repository, &files)?);
    findings.extend(lengths::check(repository, &files)?);
    for finding in &findings {
        eprintln!("{finding}");
    }
    if findings.is_empty() {
        println!("tidy: {} files", files.len());
        return Ok(());
    }
    bail!("tidy: {} findings", findings.len())
}

/// The import cycles of each crate, and the imports that break the order of its parts.
fn check_imports(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let read = |file: &Path| fs::read_to_string(repository.join(file)).ok();
    let mut findings = Vec::new();
    for root in files.iter().filter(|file| file.ends_with("src/lib.rs") || file.ends_with("src/main.rs")) {
        let graph = imports::graph(root, &read)?;
        findings.extend(cycles::check(root, &graph));
        findings.extend(parts::check_order(root, &graph));
    }
    Ok(findings)
}

/// Prints only the import cycles, of one crate or of all.
pub fn print_cycles(repository: &Path, only: Option<&str>) -> Result<()> {
    let mut files = sources(repository)?;
    files.retain(|file| only.is_none_or(|name| file.iter().take(3).any(|part| part == name)));
    let findings = check_imports(repository, &files)?;
    findings.iter().for_each(|finding| println!("{finding}"));
    ensure!(findings.is_empty(), "{} import cycles", findings.len());
    Ok(())
}

/// All hand-written Rust files that git knows or could know, in order.
fn sources(repository: &Path) -> Result<Vec<PathBuf>> {
    let listing = crate::system::run(
        "git",
        &["ls-files", "--cached", "--others", "--exclude-standard", "*.rs"],
        repository,
    )?;
    let mut files: Vec<PathBuf> = String::from_utf8(listing)?.lines().map(PathBuf::from).collect();
    files.retain(|file| repository.join(file).exists());
    files.sort();
    files.dedup();
    Ok(files)
}

/// Files whose first line is not a module comment.
fn undocumented(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for file in files {
        let text = read(repository, file)?;
        if !text.starts_with("//!") {
            findings.push(format!("{}: must start with a `//!` module comment", file.display()));
        }
    }
    Ok(findings)
}

/// Product code that uses kube's typed client, which does not validate namespaces. Tests and examples may use it.
fn unescaped_clients(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for file in files {
        if !file.starts_with("crates") || !file.iter().any(|part| part == "src") {
            continue;
        }
        if read(repository, file)?.lines().any(names_kube_api) {
            findings.push(format!("{}: use api_client::Api, which validates namespaces", file.display()));
        }
    }
    Ok(findings)
}

fn names_kube_api(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default().trim();
    let is_imported = code.starts_with("use kube::")
        && code.split(|c: char| !c.is_alphanumeric()).any(|word| word == "Api");
    is_imported || code.contains("kube::Api")
}

fn read(repository: &Path, file: &Path) -> Result<String> {
    fs::read_to_string(repository.join(file)).with_context(|| format!("cannot read {}", file.display()))
}
