//! The daemons access files and start programs only through the `offload` crate, so that a slow disk holds up no async worker.
//!
//! Clippy cannot tell product code from tests, so it bans only the methods whose names other types have too.

use std::path::{Path, PathBuf};

use anyhow::Result;

/// The directories of `crates/` whose code runs in the server, the agent or the runtime.
const DAEMON_LAYERS: [&str; 7] = ["cluster", "control", "node", "runtime", "server", "skiff", "support"];

const EXEMPT: &[&str] = &[
    "support/offload",
    // Its calls are offloaded as a whole.
    "runtime/oci-runtime",
    // Its calls are made by the child, before that executes its program.
    "support/host/src/process/confinement.rs",
    // These read only /proc.
    "support/instrumentation/src/process.rs",
    "support/transport/src/reservation.rs",
    // Sets an offset, which reaches no disk.
    "support/host/src/process/heartbeat.rs",
    // Walks over trees, which are offloaded as a whole.
    "runtime/image-store/src/unpack",
    "support/file-tree",
    "support/host/src/files/disk_usage.rs",
    "support/host/src/files/fs_group.rs",
    "support/host/src/mount/project_quota",
    "support/host/src/files/remove.rs",
];

/// What is inside these calls may block.
const OFFLOADING_CALLS: [&str; 2] = ["in_place(", "spawn_blocking("];

const BANNED: &[&str] = &[
    "std::fs",
    ".canonicalize()",
    ".exists()",
    ".read_dir()",
    ".read_link()",
    ".symlink_metadata()",
    ".to_socket_addrs()",
    ".try_exists()",
    "Path::exists",
];

/// Modules whose functions are banned, but not their types and constants.
const SYSTEM_CALL_MODULES: [&str; 3] = ["rustix::fs::", "rustix::mount::", "unix::fs::"];
const HARMLESS_FUNCTIONS: [&str; 4] = ["inotify", "major", "makedev", "minor"];

pub fn check(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| is_daemon_code(file)) {
        let code = code_on_workers(&super::read(repository, file)?);
        let mut problems = blocking_calls(&code);

        // Only this crate starts programs. Elsewhere, the method of that name is its own.
        if file.starts_with("crates/support/host")
            && code.contains(".spawn()")
            && !code.contains("Daemon::new")
        {
            problems.push(".spawn()".to_owned());
        }
        // Test builds notice file access only under offload's locks.
        let manifest = file.iter().take(3).collect::<PathBuf>().join("Cargo.toml");
        if code.contains("parking_lot") && super::read(repository, &manifest)?.contains("offload") {
            problems.push("parking_lot".to_owned());
        }

        for problem in problems {
            findings.push(format!(
                "{}: `{problem}` can block an async worker; use the offload crate",
                file.display()
            ));
        }
    }
    Ok(findings)
}

fn is_daemon_code(file: &Path) -> bool {
    let Ok(file) = file.strip_prefix("crates") else { return false };
    let name = file.to_string_lossy();
    let is_for_tests =
        ["tests.rs", "/tests/", "/fake.rs", "/test_server.rs"].iter().any(|part| name.contains(part));

    name.contains("/src/")
        && !is_for_tests
        && DAEMON_LAYERS.iter().any(|layer| file.starts_with(layer))
        && !EXEMPT.iter().any(|exempt| file.starts_with(exempt))
}

/// A file without its comments, its tests and the arguments of offloading calls.
fn code_on_workers(source: &str) -> String {
    let lines = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let mut code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();

    while let Some(start) = OFFLOADING_CALLS.iter().find_map(|call| code.find(call)) {
        let end = start + call_length(&code[start..]);
        code.replace_range(start..end, "");
    }
    code
}

/// The length of the call that `code` starts with.
fn call_length(code: &str) -> usize {
    let mut depth = 0;
    for (offset, character) in code.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 1 => return offset + 1,
            ')' => depth -= 1,
            _ => {}
        }
    }
    code.len()
}

fn blocking_calls(code: &str) -> Vec<String> {
    let mut found: Vec<String> =
        BANNED.iter().filter(|name| code.contains(**name)).map(ToString::to_string).collect();

    for module in SYSTEM_CALL_MODULES {
        for rest in code.split(module).skip(1) {
            let names = match rest.strip_prefix('{') {
                Some(list) => list.split('}').next().unwrap_or_default().split(',').collect(),
                None => vec![rest],
            };
            for name in names {
                let function: String =
                    name.trim_start().chars().take_while(|c| c.is_lowercase() || *c == '_').collect();
                if !function.is_empty() && !HARMLESS_FUNCTIONS.contains(&function.as_str()) {
                    found.push(format!("{module}{function}"));
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_on_workers_are_found() {
        let source = "use rustix::fs::{Mode, statvfs};\n\
            // std::fs\n\
            fn f() { offload::in_place(|| rustix::mount::unmount(at(), flags)); path.exists(); rustix::fs::major(1); }\n\
            mod tests {\nuse std::fs;\n}";
        assert_eq!(blocking_calls(&code_on_workers(source)), [".exists()", "rustix::fs::statvfs"]);
    }
}
