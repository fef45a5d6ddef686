//! Checks that each crate alone resolves the same library features as the workspace, so that libraries are built once.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;

/// Findings for every library that is another one when a crate is tested alone.
pub fn check(repository: &Path, packages: &[String]) -> Result<Vec<String>> {
    let whole = libraries(repository, "--workspace")?;
    let mut missing = BTreeSet::new();
    for package in packages {
        missing.extend(libraries(repository, &format!("--package={package}"))?.difference(&whole).cloned());
    }
    let finding = |library| {
        format!("crates/testing/workspace-hack/Cargo.toml: too few features, some crate alone has {library}")
    };
    Ok(missing.into_iter().map(finding).collect())
}

/// Every library with its features.
fn libraries(repository: &Path, selected: &str) -> Result<BTreeSet<String>> {
    let arguments =
        ["tree", selected, "--locked", "--edges=normal,build,dev", "--prefix=none", "--format={p} [{f}]"];
    let tree = String::from_utf8(crate::system::run("cargo", &arguments, repository)?)?;
    let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(lines.filter(|line| line.ends_with(']')).map(str::to_owned).collect())
}
