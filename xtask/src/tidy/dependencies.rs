//! The allowed dependencies between workspace crates, checked against `cargo metadata`.

use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::Value;

/// Crate, and the workspace crates that it may name under `[dependencies]`. Dev-dependencies are free.
const ALLOWED: &[(&str, &[&str])] = &[
    ("api-machinery", &[]),
    ("api-catalog", &["api-machinery", "cel"]),
    ("cel", &["api-machinery"]),
    ("store", &["api-machinery"]),
    ("api-protobuf", &["api-catalog", "api-machinery"]),
    ("encryption", &["api-machinery", "grpc", "store"]),
    (
        "rotation",
        &[
            "api-machinery",
            "apiserver",
            "api-client",
            "controllers",
            "data-dir",
            "host",
            "join",
            "pki",
            "store",
        ],
    ),
    ("traces", &["api-machinery", "grpc"]),
    ("pki", &["api-machinery"]),
    ("streaming", &["api-machinery"]),
    ("pod-streams", &["streaming"]),
    ("flow-control", &["api-machinery"]),
    ("http-client", &["api-machinery", "streaming"]),
    ("auth", &["api-machinery", "cel", "http-client"]),
    (
        "apiserver",
        &[
            "api-catalog",
            "api-client",
            "api-machinery",
            "api-protobuf",
            "audit",
            "cel",
            "flow-control",
            "grpc",
            "traces",
            "encryption",
            "http-client",
            "pki",
            "pod-rules",
            "auth",
            "store",
            "streaming",
        ],
    ),
    ("field-support", &["api-machinery"]),
    ("pod-rules", &["api-machinery"]),
    ("api-decode", &["api-machinery", "pod-rules"]),
    ("api-client", &["api-decode", "api-machinery", "host", "http-client", "pod-rules"]),
    ("controllers", &["api-catalog", "api-machinery", "api-client", "pki", "pod-rules"]),
    ("cloud", &["api-machinery", "api-client", "host", "http-client", "pki", "pod-rules"]),
    ("scheduler", &["api-machinery", "cel", "api-client", "pod-rules"]),
    ("hollow-node", &["api-machinery", "api-client", "pod-rules"]),
    ("why", &["api-machinery", "api-client", "network-policy", "pod-rules", "scheduler"]),
    ("notify", &["api-machinery", "api-client", "host", "http-client", "store", "why"]),
    ("console", &["api-machinery", "api-client", "host", "pod-rules", "pod-streams", "what-if", "why"]),
    (
        "what-if",
        &[
            "addons",
            "api-client",
            "api-machinery",
            "apiserver",
            "controllers",
            "hollow-node",
            "host",
            "image-store",
            "import",
            "network-policy",
            "pod-rules",
            "scheduler",
            "store",
            "why",
        ],
    ),
    (
        "import",
        &[
            "addons",
            "api-client",
            "api-machinery",
            "apiserver",
            "backup",
            "cloud",
            "data-dir",
            "datastore",
            "dns",
            "host",
            "pki",
            "pod-rules",
            "settings",
            "store",
        ],
    ),
    ("history", &["api-client", "api-machinery", "apiserver", "store"]),
    ("host", &[]),
    ("file-tree", &["host"]),
    ("supervisor", &["host"]),
    ("grpc", &[]),
    ("cri", &["grpc", "traces"]),
    ("image-store", &["api-machinery", "cri", "grpc", "host", "http-client"]),
    ("sandbox-network", &["api-machinery", "cri", "host"]),
    ("stream-server", &["api-machinery", "cri", "streaming"]),
    ("oci-runtime", &["host"]),
    (
        "cri-server",
        &[
            "api-machinery",
            "cri",
            "grpc",
            "host",
            "image-store",
            "oci-runtime",
            "sandbox-network",
            "stream-server",
        ],
    ),
    (
        "kubelet",
        &[
            "api-client",
            "api-machinery",
            "cri",
            "grpc",
            "host",
            "host-setup",
            "http-client",
            "image-store",
            "local-volumes",
            "managed-runtime",
            "node-files",
            "pki",
            "pod-rules",
            "streaming",
            "supervisor",
            "traces",
        ],
    ),
    ("node-files", &["host", "pod-rules"]),
    ("host-setup", &["api-machinery", "host", "node-files"]),
    (
        "managed-runtime",
        &[
            "api-client",
            "api-machinery",
            "cri",
            "host",
            "host-setup",
            "http-client",
            "image-store",
            "node-files",
            "supervisor",
        ],
    ),
    ("local-volumes", &["api-client", "api-machinery", "host", "node-files", "pod-rules"]),
    ("kube-proxy", &["api-machinery", "api-client", "host", "pod-rules"]),
    ("offline-pods", &["api-machinery", "api-client", "host", "kubelet", "pki"]),
    ("pod-network", &["api-client", "host"]),
    ("network-policy", &["api-machinery", "api-client", "host", "pod-rules"]),
    ("addons", &["api-machinery", "api-client", "host", "pod-rules", "pod-streams"]),
    ("dns", &["api-machinery", "api-client", "host", "pod-rules", "supervisor"]),
    (
        "simulation",
        &[
            "api-machinery",
            "apiserver",
            "api-client",
            "controllers",
            "hollow-node",
            "pod-rules",
            "scheduler",
            "store",
        ],
    ),
    (
        "backup",
        &[
            "api-machinery",
            "apiserver",
            "cloud",
            "api-client",
            "data-dir",
            "datastore",
            "host",
            "http-client",
            "join",
            "managed-etcd",
            "pki",
            "settings",
            "store",
        ],
    ),
    (
        "bench",
        &[
            "api-machinery",
            "apiserver",
            "api-client",
            "hollow-node",
            "host",
            "kube-proxy",
            "pki",
            "pod-rules",
            "store",
        ],
    ),
    (
        "envtest",
        &[
            "api-client",
            "api-machinery",
            "apiserver",
            "controllers",
            "field-support",
            "hollow-node",
            "host",
            "scheduler",
        ],
    ),
    ("data-dir", &["api-machinery", "host", "pki"]),
    ("datastore", &["apiserver", "api-client", "data-dir", "encryption", "host", "pki", "store"]),
    (
        "installer",
        &[
            "api-client",
            "api-machinery",
            "apiserver",
            "backup",
            "cri",
            "data-dir",
            "datastore",
            "dns",
            "host",
            "host-setup",
            "import",
            "join",
            "kubelet",
            "managed-etcd",
            "managed-runtime",
            "node-files",
            "pod-rules",
            "rotation",
            "self-test",
            "settings",
        ],
    ),
    ("join", &["api-machinery", "api-client", "controllers", "data-dir", "host", "pki", "pod-rules"]),
    (
        "local-cluster",
        &[
            "api-client",
            "api-machinery",
            "apiserver",
            "data-dir",
            "dns",
            "host",
            "image-store",
            "kubelet",
            "managed-etcd",
            "pki",
            "pod-network",
            "preflight",
        ],
    ),
    (
        "managed-etcd",
        &[
            "api-machinery",
            "apiserver",
            "api-client",
            "data-dir",
            "datastore",
            "host",
            "image-store",
            "join",
            "pki",
            "store",
            "supervisor",
        ],
    ),
    ("preflight", &["api-machinery", "host"]),
    (
        "self-test",
        &[
            "api-client",
            "api-machinery",
            "cri",
            "host",
            "host-setup",
            "kube-proxy",
            "kubelet",
            "managed-runtime",
            "network-policy",
            "pod-network",
            "pod-rules",
            "preflight",
        ],
    ),
    (
        "volume-data",
        &[
            "api-client",
            "api-machinery",
            "apiserver",
            "backup",
            "controllers",
            "file-tree",
            "host",
            "image-store",
            "kubelet",
            "pod-rules",
            "scheduler",
        ],
    ),
    ("settings", &["api-machinery", "api-client", "field-support", "host"]),
    ("audit", &["api-machinery", "http-client"]),
    ("skiff", &["host", "skiff-commands", "unwind-tables"]),
    ("skiff-commands", &["*"]),
    ("e2e", &[]),
    ("test-support", &["host"]),
    ("fuzz", &["*"]),
    ("http-connection", &[]),
    ("instrumentation", &[]),
    ("offload", &[]),
    ("printing", &[]),
    ("small-code", &[]),
    ("transport", &[]),
    ("trust", &[]),
    ("unwind-tables", &[]),
    ("workspace-hack", &[]),
    ("xtask", &["unwind-tables"]),
];

/// Crates that all may depend on.
const SHARED: [&str; 8] = [
    "field-support",
    "http-connection",
    "instrumentation",
    "offload",
    "printing",
    "small-code",
    "transport",
    "trust",
];

/// The directories of `crates/` from the top down, as ARCHITECTURE.md draws them. A crate depends only on its own
/// directory and on those of later rows.
const LAYERS: [&[&str]; 9] = [
    &["testing", "xtask"],
    &["skiff"],
    &["tools"],
    &["cluster"],
    &["control", "server", "node"],
    &["runtime"],
    &["support"],
    &["api"],
    &["base"],
];

/// The crates of the workspace, as cargo describes them.
pub fn packages(repository: &Path) -> Result<Vec<Value>> {
    let metadata = crate::system::run(
        "cargo",
        &["metadata", "--format-version=1", "--no-deps", "--offline"],
        repository,
    )?;
    let mut metadata: Value = serde_json::from_slice(&metadata)?;
    match metadata["packages"].take() {
        Value::Array(packages) => Ok(packages),
        _ => bail!("cargo metadata lists no packages"),
    }
}

/// Findings for every arrow that the table does not have.
pub fn check(packages: &[Value]) -> Result<Vec<String>> {
    let names: Vec<&str> = packages.iter().filter_map(|package| package["name"].as_str()).collect();
    let mut findings = Vec::new();
    for package in packages {
        let name = package["name"].as_str().context("a package has a name")?;
        let Some((_, allowed)) = ALLOWED.iter().find(|(known, _)| *known == name) else {
            findings.push(format!("{name}: not in the dependency table of xtask/src/tidy/dependencies.rs"));
            continue;
        };
        for arrow in arrows(package, &names) {
            if !SHARED.contains(&arrow) && !allowed.contains(&"*") && !allowed.contains(&arrow) {
                findings.push(format!("{name} -> {arrow}: not allowed by the dependency table"));
            }

            let from = directory_of(packages, name)?;
            let to = directory_of(packages, arrow)?;
            if from != to && layer_of(from)? >= layer_of(to)? {
                findings.push(format!("{name} -> {arrow}: {to}/ is not below {from}/"));
            }
        }
    }
    Ok(findings)
}

/// The directory of `crates/` that a package is in, or `xtask`.
fn directory_of<'a>(packages: &'a [Value], name: &str) -> Result<&'a str> {
    let package = packages.iter().find(|package| package["name"] == name);
    let manifest = package.and_then(|package| package["manifest_path"].as_str());
    let manifest = manifest.with_context(|| format!("cargo metadata has no manifest of {name}"))?;

    match manifest.rsplit('/').collect::<Vec<_>>()[..] {
        [_, own @ ("skiff" | "xtask"), ..] => Ok(own),
        [_, _, group, ..] => Ok(group),
        _ => bail!("{manifest} is not in a directory of crates/"),
    }
}

fn layer_of(directory: &str) -> Result<usize> {
    let layer = LAYERS.iter().position(|row| row.contains(&directory));
    layer.with_context(|| format!("crates/{directory} is in no layer of xtask/src/tidy/dependencies.rs"))
}

/// The workspace crates that a package depends on, dev-dependencies apart.
fn arrows<'a>(package: &'a Value, workspace: &[&str]) -> Vec<&'a str> {
    let dependencies = package["dependencies"].as_array().map(Vec::as_slice).unwrap_or_default();
    dependencies
        .iter()
        .filter(|dependency| dependency["kind"] != "dev")
        .filter_map(|dependency| dependency["name"].as_str())
        .filter(|name| workspace.contains(name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_normal_and_build_dependencies_on_the_workspace_are_arrows() {
        let package = serde_json::json!({"dependencies": [
            {"name": "store", "kind": null}, {"name": "host", "kind": "dev"}, {"name": "serde", "kind": null},
        ]});
        assert_eq!(arrows(&package, &["store", "host"]), ["store"]);
    }

    #[test]
    fn an_allowed_dependency_must_also_point_down() {
        let findings = |directory_of_cri: &str| {
            let packages = [
                serde_json::json!({
                    "name": "image-store",
                    "manifest_path": "/src/crates/runtime/image-store/Cargo.toml",
                    "dependencies": [{"name": "cri", "kind": null}],
                }),
                serde_json::json!({"name": "cri", "manifest_path": format!("/src/crates/{directory_of_cri}/cri/Cargo.toml")}),
            ];
            check(&packages).expect("known directories")
        };

        assert_eq!(findings("node"), ["image-store -> cri: node/ is not below runtime/"]);
        assert!(findings("runtime").is_empty());
        assert!(findings("support").is_empty());
    }
}
