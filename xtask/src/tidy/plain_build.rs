//! The product must build with nothing from `.cargo/config.toml`, because `cargo install --git` does not read that file.
//!
//! Compiling everything a second time would take minutes (`scripts/checks/cargo-install`). This checks instead that the file
//! only turns on tokio's unstable API, and that product code uses that only under `#[cfg(tokio_unstable)]`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use syn::visit::{self, Visit};

const CONFIG_FILE: &str = ".cargo/config.toml";
const KNOWN_SETTING: &str = r#"rustflags = ["--cfg", "tokio_unstable"]"#;

/// The version of tokio that the list below is for.
const TOKIO_VERSION: &str = "1.55";

/// The beginnings of the names that tokio's documentation has only with the flag.
const UNSTABLE_NAMES: &[&str] = &[
    "HistogramConfiguration",
    "HistogramScale",
    "InvalidHistogramConfiguration",
    "LocalEventLoop",
    "LogHistogram",
    "RngSeed",
    "TaskMeta",
    "UnhandledPanic",
    "active_tasks_count",
    "blocking_queue_depth",
    "budget_forced_yield_count",
    "build_event_loop",
    "build_local_event_loop",
    "disable_lifo_slot",
    "enable_alt_timer",
    "enable_eager_driver_handoff",
    "enable_metrics_poll_",
    "enable_sharded_blocking_queue",
    "io_driver_",
    "metrics_poll_",
    "num_blocking_threads",
    "num_idle_blocking_threads",
    "on_after_task_poll",
    "on_before_task_poll",
    "on_task_spawn",
    "on_task_terminate",
    "poll_time_histogram_",
    "remote_schedule_count",
    "rng_seed",
    "spawned_tasks_count",
    "unhandled_panic",
    "worker_local_",
    "worker_mean_poll_time",
    "worker_noop_count",
    "worker_overflow_count",
    "worker_poll_count",
    "worker_steal_",
    "worker_thread_id",
];

pub fn check(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for setting in unknown_settings(&super::read(repository, Path::new(CONFIG_FILE))?) {
        findings.push(format!("{CONFIG_FILE}: `cargo install` would lack `{setting}`"));
    }

    let lock = super::read(repository, Path::new("Cargo.lock"))?;
    if !lock.contains(&format!("name = \"tokio\"\nversion = \"{TOKIO_VERSION}.")) {
        findings.push(format!("{}: update UNSTABLE_NAMES and TOKIO_VERSION for the new tokio", file!()));
    }

    for file in files {
        let is_product = file.starts_with("crates") && !file.starts_with("crates/testing");
        if !is_product || !file.iter().any(|part| part == "src") {
            continue;
        }
        let problems = find_problems(&super::read(repository, file)?);
        for problem in problems.with_context(|| format!("cannot parse {}", file.display()))? {
            findings.push(format!("{}: {problem}, or `cargo install` fails", file.display()));
        }
    }
    Ok(findings)
}

fn unknown_settings(config: &str) -> Vec<&str> {
    let mut section = "";
    let mut unknown = Vec::new();
    for line in config.lines().map(str::trim) {
        if line.starts_with('[') {
            section = line;
        } else if !(line.is_empty() || line.starts_with('#') || section == "[alias]" || line == KNOWN_SETTING)
        {
            unknown.push(line);
        }
    }
    unknown
}

fn find_problems(source: &str) -> syn::Result<Vec<String>> {
    if !source.contains("tokio_unstable") && !UNSTABLE_NAMES.iter().any(|name| source.contains(name)) {
        return Ok(Vec::new());
    }
    let mut uses = UnstableUses::default();
    uses.visit_file(&syn::parse_file(source)?);

    let mut problems = Vec::new();
    for name in uses.ungated_names {
        problems.push(format!("use `{name}` only in a free function with #[cfg(tokio_unstable)]"));
    }
    for name in uses.gated_functions {
        if !uses.fallback_functions.contains(&name) {
            problems.push(format!("add a `{name}` with #[cfg(not(tokio_unstable))]"));
        }
    }
    Ok(problems)
}

#[derive(Default)]
struct UnstableUses {
    ungated_names: Vec<String>,
    gated_functions: Vec<String>,
    fallback_functions: Vec<String>,
}

impl Visit<'_> for UnstableUses {
    fn visit_item_fn(&mut self, function: &syn::ItemFn) {
        if has_condition(function, "tokio_unstable") {
            self.gated_functions.push(function.sig.ident.to_string());
            return;
        }
        if has_condition(function, "not(tokio_unstable)") {
            self.fallback_functions.push(function.sig.ident.to_string());
        }
        visit::visit_item_fn(self, function);
    }

    fn visit_ident(&mut self, ident: &syn::Ident) {
        self.check_name(&ident.to_string());
    }

    /// syn does not parse a macro's arguments.
    fn visit_macro(&mut self, call: &syn::Macro) {
        for word in call.tokens.to_string().split(|c: char| !c.is_alphanumeric() && c != '_') {
            self.check_name(word);
        }
    }
}

impl UnstableUses {
    fn check_name(&mut self, name: &str) {
        if UNSTABLE_NAMES.iter().any(|unstable| name.starts_with(unstable)) {
            self.ungated_names.push(name.to_owned());
        }
    }
}

fn has_condition(function: &syn::ItemFn, condition: &str) -> bool {
    let mut lists = function.attrs.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string().replace(' ', "") == condition)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unstable_name_needs_a_gate_and_a_fallback() {
        let gated = "#[cfg(tokio_unstable)] fn seed() { builder.rng_seed(seed); }";
        let cases = [
            ("use tokio::runtime::RngSeed;".to_owned(), 1),
            ("fn seed() { builder.rng_seed(seed); }".to_owned(), 1),
            ("fn log() { info!(threads = metrics.num_blocking_threads()); }".to_owned(), 1),
            (gated.to_owned(), 1),
            (format!("{gated} #[cfg(not(tokio_unstable))] fn seed() {{ builder.rng_seed(seed); }}"), 1),
            (format!("{gated} #[cfg(not(tokio_unstable))] fn seed() {{}}"), 0),
        ];
        for (source, expected) in cases {
            assert_eq!(find_problems(&source).unwrap().len(), expected, "{source}");
        }
    }

    #[test]
    fn any_other_setting_is_reported() {
        let config = format!("[alias]\nx = 'run'\n\n[build]\n# Why.\n{KNOWN_SETTING}\n[env]\nA = 'b'\n");
        assert_eq!(unknown_settings(&config), ["A = 'b'"]);
    }
}
