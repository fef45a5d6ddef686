//! Writes log records with control characters escaped. Text from objects can then neither drive a terminal nor forge a
//! record, whichever component logs it.

use std::io::{self, Write};

use api_machinery::terminal::escape;

/// Standard error for `tracing_subscriber`, which writes each record with one call.
pub struct EscapedStderr;

impl Write for EscapedStderr {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let line = escape(text.strip_suffix('\n').unwrap_or(&text)) + "\n";
        io::stderr().write_all(line.as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Logs the error that terminates the process. Further lines, such as a YAML excerpt, are indented below the record.
pub fn fatal(error: &anyhow::Error) {
    let text = format!("{error:#}");
    let mut lines = text.lines();
    tracing::error!(target: "skiff", "{}", lines.next().unwrap_or_default());
    lines.for_each(|line| eprintln!("    {}", escape(line)));
}

/// Log targets of the first release, and the crates and modules that hold their code now.
const MOVED_TARGETS: &[(&str, &[&str])] = &[
    ("skiff::bench", &["bench"]),
    ("skiff::cluster", &["local_cluster"]),
    (
        "skiff::components",
        &["component::options", "controllers::options", "join::tls_bootstrap", "kubelet::options"],
    ),
    ("skiff::data_dir", &["data_dir"]),
    ("skiff::datastore", &["datastore"]),
    ("skiff::install", &["installer"]),
    ("skiff::join", &["join"]),
];

/// Extends a filter so that a directive such as `skiff=debug` still covers that code. The user's own directives come last,
/// so they override an added one for the same target.
pub fn with_moved_targets(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        let (target, level) = directive.split_once('=').unwrap_or((directive, "trace"));
        for (old, new) in MOVED_TARGETS {
            if target.starts_with("skiff") && old.starts_with(target) {
                directives.extend(new.iter().map(|new| format!("{new}={level}")));
            }
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::with_moved_targets;

    #[test]
    fn filters_for_skiff_cover_the_code_that_left_it() {
        assert_eq!(with_moved_targets("info,kubelet=debug"), "info,kubelet=debug");
        assert_eq!(with_moved_targets("warn,skiff::join=debug"), "join=debug,warn,skiff::join=debug");
        assert!(with_moved_targets("skiff=debug").starts_with("bench=debug,local_cluster=debug,"));
    }
}
