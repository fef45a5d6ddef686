//! What keeps pods from working although the runtime may report that it is ready. containerd looks for its shim, runc and
//! the CNI plugins only when a pod starts.

use std::path::{Path, PathBuf};

use api_machinery::value_ext::ValueExt;
use cri::messages::{Image, StatusResponse};
use host::cgroup::Hierarchy;
use host::system::access::{NotExecutable, find_program, is_executable};
use host_setup::cni_config::STANDARD_PLUGINS_DIR;
use managed_runtime::archive::PAUSE_IMAGE;
use managed_runtime::containerd::programs::runc_shim;
use serde_json::Value;

use crate::config::Config;

/// Why the node cannot run pods. `status` is the runtime's verbose status, and `imported` whether the first imports of
/// Skiff's containerd are done.
pub(super) fn unmet(
    config: &Config,
    status: Option<&StatusResponse>,
    images: &[Image],
    imported: bool,
) -> Vec<String> {
    let mut programs = config.required_programs.clone();
    let mut problems =
        Vec::from_iter(config.network_problem.as_ref().and_then(|problem| problem.borrow().clone()));

    match status {
        // An external runtime may see other files than the kubelet does.
        _ if config.runtime_endpoint.is_some() => {}
        _ if config.runs_builtin_runtime() => {
            programs.extend(config.builtin.oci_runtime.iter().map(PathBuf::from));
            problems.extend(read_only_cgroups());
        }
        None => programs.push(config.managed.containerd.clone()),
        Some(status) => {
            programs.extend(runtime_programs(&status_info(status, "config"), &config.managed.containerd));
            problems.extend(cni_problem(config, status));
            if !imported && !images.iter().any(|image| image.repo_tags.iter().any(|tag| tag == PAUSE_IMAGE)) {
                problems.push("the sandbox image has not been imported yet".to_owned());
                programs.push("ctr".into());
            }
            problems.extend(read_only_cgroups());
        }
    }

    let missing = programs.iter().filter(|program| find_program(program).is_none());
    missing.map(|program| describe_missing(program)).chain(problems).collect()
}

fn describe_missing(program: &Path) -> String {
    match NotExecutable::find(program) {
        Some(file) => file.to_string(),
        None => format!("{} is not installed", program.display()),
    }
}

fn cni_problem(config: &Config, status: &StatusResponse) -> Option<String> {
    // Until another pod network has installed itself, the runtime's condition says that it is missing.
    let mut conditions = status.status.iter().flat_map(|status| &status.conditions);
    if config.external_cni && !conditions.any(|one| one.r#type == "NetworkReady" && one.status) {
        return None;
    }

    let mut cni = status_info(status, "cniconfig");
    // containerd has a directory of symlinks, but users install plugins in these.
    if config.runtime_config().cni_links_directory().is_some() && cni.is_object() {
        cni["PluginDirs"] = serde_json::json!([config.cni_plugins.to_string_lossy(), STANDARD_PLUGINS_DIR]);
    }
    missing_plugins(&cni, is_executable)
}

/// An entry of the status; null if this containerd does not report it.
fn status_info(status: &StatusResponse, key: &str) -> Value {
    status.info.get(key).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// The shim and the OCI runtime of the default handler, if it is of the runc type.
fn runtime_programs(config: &Value, containerd: &Path) -> Vec<PathBuf> {
    let config = &config["containerd"];
    let handler = &config["runtimes"][config.str_field("defaultRuntimeName")];
    if handler["runtimeType"] != "io.containerd.runc.v2" {
        return Vec::new();
    }

    let path = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(PathBuf::from);
    vec![
        path(&handler["runtimePath"]).unwrap_or_else(|| runc_shim(containerd)),
        path(&handler["options"]["BinaryName"]).unwrap_or_else(|| "runc".into()),
    ]
}

/// The plugins of the loaded CNI networks that are in none of the plugin directories.
fn missing_plugins(cni: &Value, exists: impl Fn(&Path) -> bool) -> Option<String> {
    let directories: Vec<&str> = cni.array_field("PluginDirs").iter().filter_map(Value::as_str).collect();
    let plugins =
        cni.array_field("Networks").iter().flat_map(|network| network["Config"].array_field("Plugins"));
    let names = plugins.flat_map(|plugin| [&plugin["Network"]["type"], &plugin["Network"]["ipam"]["type"]]);

    let is_missing = |name: &&str| {
        !name.is_empty() && !directories.iter().any(|directory| exists(&Path::new(directory).join(name)))
    };
    let missing: Vec<&str> = names.filter_map(Value::as_str).filter(is_missing).collect();
    if missing.is_empty() || directories.is_empty() {
        return None;
    }
    Some(format!("CNI plugins are not installed in {}: {}", directories.join(" or "), missing.join(", ")))
}

fn read_only_cgroups() -> Option<String> {
    let root = match Hierarchy::detect().ok()? {
        Hierarchy::V1(mounts) => mounts.into_values().next()?,
        Hierarchy::V2(root) => root,
    };

    match host::system::access::check_writable(&root).err()?.kind() {
        std::io::ErrorKind::ReadOnlyFilesystem => Some(format!("{} is read-only", root.display())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use managed_runtime::containerd::programs::RUNC_SHIM;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_programs_are_those_of_the_default_handler() {
        let programs = |default: &str| {
            let config = json!({"containerd": {"defaultRuntimeName": default, "runtimes": {
                "runc": {"runtimeType": "io.containerd.runc.v2", "options": {"BinaryName": ""}},
                "crun": {"runtimeType": "io.containerd.runc.v2", "options": {"BinaryName": "/opt/crun"}},
                "kata": {"runtimeType": "io.containerd.kata.v2"},
            }}});
            runtime_programs(&config, Path::new("/no/containerd"))
        };
        assert_eq!(programs("runc"), [RUNC_SHIM, "runc"].map(PathBuf::from));
        assert_eq!(programs("crun")[1], Path::new("/opt/crun"));
        assert!(programs("kata").is_empty());
    }

    #[test]
    fn a_program_that_cannot_be_executed_is_not_called_missing() {
        let directory = tempfile::tempdir().expect("a directory");
        let nft = directory.path().join("nft");
        let mut config = Config::new("n", directory.path());
        config.required_programs = vec![nft.clone()];
        assert_eq!(unmet(&config, None, &[], true)[0], format!("{} is not installed", nft.display()));

        host::files::write_atomic(&nft, b"", 0o644).expect("written");
        assert_eq!(
            unmet(&config, None, &[], true)[0],
            format!(
                "{} cannot be executed: permission denied (its mode is 0644; run chmod +x on it)",
                nft.display()
            )
        );
    }

    #[test]
    fn plugins_and_their_ipam_must_be_in_some_directory() {
        let cni = json!({"PluginDirs": ["/a", "/b"], "Networks": [{"Config": {"Plugins": [
            {"Network": {"type": "bridge", "ipam": {"type": "host-local"}}},
            {"Network": {"type": "portmap", "ipam": {}}},
        ]}}]});
        assert_eq!(
            missing_plugins(&cni, |path| path == Path::new("/b/bridge")).as_deref(),
            Some("CNI plugins are not installed in /a or /b: host-local, portmap")
        );
        assert_eq!(missing_plugins(&cni, |_| true), None);
        assert_eq!(missing_plugins(&Value::Null, |_| false), None);
    }
}
