//! Keeps log filters working that name code which has since moved to another crate.

/// Log targets of the first release, and the crates and modules that hold their code now.
const MOVED_TARGETS: &[(&str, &[&str])] = &[
    ("skiff::bench", &["bench"]),
    ("skiff::cluster", &["local_cluster"]),
    (
        "skiff::components",
        &["api_client::options", "controllers::options", "join::tls_bootstrap", "kubelet::options"],
    ),
    ("skiff::data_dir", &["data_dir"]),
    ("skiff::datastore", &["datastore"]),
    ("skiff::install", &["installer"]),
    ("skiff::join", &["join"]),
];

/// Crates of earlier releases, and the paths that their modules have now.
const RENAMED_CRATES: &[(&str, &str)] = &[
    ("announcer", "kube_proxy::announcer"),
    ("component", "api_client"),
    ("component_args", "skiff::component_args"),
    ("logging", "skiff::logging"),
    ("sign_in", "auth"),
];

/// Extends a filter so that a directive such as `skiff=debug` still covers that code. The user's own directives come last,
/// so they override an added one for the same target.
pub(crate) fn extend(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        let (target, level) = directive.split_once('=').unwrap_or((directive, "trace"));
        let (crate_name, modules) = target.split_at(target.find("::").unwrap_or(target.len()));

        if let Some((_, new)) = RENAMED_CRATES.iter().find(|(old, _)| *old == crate_name) {
            directives.push(format!("{new}{modules}={level}"));
        }
        if let Some(modules) = target.strip_prefix("apiserver::traces") {
            directives.push(format!("traces{modules}={level}"));
        }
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
    use super::extend;

    #[test]
    fn filters_follow_renamed_crates() {
        assert_eq!(extend("apiserver::traces=off"), "traces=off,apiserver::traces=off");
        assert_eq!(extend("sign_in=debug"), "auth=debug,sign_in=debug");
        assert_eq!(extend("component::lease"), "api_client::lease=trace,component::lease");
    }

    #[test]
    fn filters_for_skiff_cover_the_code_that_left_it() {
        assert_eq!(extend("info,kubelet=debug"), "info,kubelet=debug");
        assert_eq!(extend("warn,skiff::join=debug"), "join=debug,warn,skiff::join=debug");
        assert!(extend("skiff=debug").starts_with("bench=debug,local_cluster=debug,"));
    }
}
