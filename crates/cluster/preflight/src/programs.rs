//! The programs that Skiff starts, directly or through containerd.

use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use host::system::access::{find_program, is_executable};
use host::system::distribution::install_command;
use offload::PathExt;

use crate::finding::Finding;
use crate::setup::{Node, Runtime, Setup};

/// The CNI plugins that every pod needs.
const CNI_PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];

pub fn check(setup: &Setup) -> Vec<Finding> {
    let mut findings = Vec::new();
    if setup.etcd {
        findings.push(check_etcd());
    }

    let Some(node) = &setup.node else { return findings };
    match &node.runtime {
        Runtime::Builtin { oci_programs } => findings.extend(check_builtin_runtime(oci_programs)),
        Runtime::Containerd => findings.extend(check_containerd(node)),
        Runtime::External(socket) => findings.push(check_external_runtime(socket)),
    }

    if !matches!(node.runtime, Runtime::Builtin { .. }) {
        findings.push(check_program("iptables", "iptables", false, "pods with a hostPort do not start"));
    }
    // Skiff's own pod network starts no container before its port is bound.
    findings.push(if node.cni_plugins.is_some() {
        check_program("nft", "nftables", true, "pods do not start")
    } else {
        check_program("nft", "nftables", node.kube_proxy, "Services and NetworkPolicies do not work")
    });
    findings.push(check_nfs_helper());
    if !Path::new("/proc/sys/net/bridge").is_present() {
        findings.push(check_program("modprobe", "kmod", true, "the module br_netfilter cannot be loaded"));
    }
    findings
}

fn check_etcd() -> Finding {
    match find_program("etcd") {
        Some(path) => Finding::passed(path.display().to_string()),
        None => Finding::unknown("etcd is not in PATH; a new member takes it from an image (--etcd-image)"),
    }
}

/// Never a warning: most nodes mount no NFS, and a pod that does gets an event.
fn check_nfs_helper() -> Finding {
    if let Some(path) = find_program("mount.nfs") {
        return Finding::passed(path.display().to_string());
    }

    let install = install_command("nfs-common");
    Finding::passed(format!("mount.nfs is not in PATH; only nfs volumes need it ({install})"))
}

/// `package` is Debian's name.
pub fn check_program(name: &str, package: &str, required: bool, consequence: &str) -> Finding {
    match find_program(name) {
        Some(path) => Finding::passed(path.display().to_string()),
        None => {
            let (problem, verb) = match host::system::access::NotExecutable::find(name) {
                Some(file) => (file.to_string(), "Correct that, or reinstall"),
                None => (format!("{name} is not in PATH"), "Install"),
            };
            Finding::problem(
                required,
                format!("{problem}, so {consequence}"),
                format!("{verb} it: {}", install_command(package)),
            )
        }
    }
}

fn check_builtin_runtime(oci_programs: &[String]) -> Vec<Finding> {
    let mut findings = vec![Finding::passed("the built-in container runtime")];
    for program in oci_programs {
        findings.push(match find_program(program) {
            Some(path) => Finding::passed(path.display().to_string()),
            None => Finding::failure(
                format!("the OCI runtime {program} is not installed, so its pods cannot start"),
                "Install it, or remove it from --oci-runtime and --runtime-handler.",
            ),
        });
    }
    findings
}

fn check_containerd(node: &Node) -> Vec<Finding> {
    const SHIM: &str = "containerd-shim-runc-v2";
    const NO_PODS: &str = "no pod can start";

    // containerd also looks beside its own file.
    let containerd = find_program("containerd").and_then(|path| path.real_path().ok());
    let shim = containerd.map(|path| path.with_file_name(SHIM)).filter(|path| is_executable(path));

    let mut findings = vec![
        check_program("containerd", "containerd", true, NO_PODS),
        check_program(shim.as_deref().and_then(Path::to_str).unwrap_or(SHIM), "containerd", true, NO_PODS),
        check_program("ctr", "containerd", true, "the sandbox image and archives cannot be imported"),
        check_program("runc", "runc", true, "no pod can start with the default runtime"),
    ];
    if let Some(packaged) = &node.cni_plugins {
        findings.push(check_cni_plugins(&[packaged, Path::new("/opt/cni/bin")]));
    }
    findings
}

fn check_cni_plugins(directories: &[&Path]) -> Finding {
    let is_installed =
        |plugin: &str| directories.iter().any(|directory| is_executable(&directory.join(plugin)));
    let missing: Vec<&str> = CNI_PLUGINS.into_iter().filter(|plugin| !is_installed(plugin)).collect();
    let places: Vec<_> = directories.iter().map(|directory| directory.to_string_lossy()).collect();
    if missing.is_empty() {
        return Finding::passed(format!("CNI plugins in {}", places.join(" or ")));
    }

    Finding::failure(
        format!(
            "{} lack the CNI plugins {}, so pods get no network",
            places.join(" and "),
            missing.join(", ")
        ),
        format!("Install them: {}", install_command("containernetworking-plugins")),
    )
}

fn check_external_runtime(socket: &Path) -> Finding {
    let is_refused = |error: std::io::Error| error.kind() == std::io::ErrorKind::ConnectionRefused;
    let problem = match socket.stat() {
        Ok(found) if !found.file_type().is_socket() => "not a socket".to_owned(),
        Ok(_) if UnixStream::connect(socket).is_err_and(is_refused) => "nothing is listening".to_owned(),
        Ok(_) => return Finding::passed(format!("the runtime's socket {}", socket.display())),
        Err(error) => error.to_string(),
    };

    Finding::failure(
        format!("--container-runtime-endpoint: {}: {problem}", socket.display()),
        "Start that runtime, or omit the flag to have Skiff run one.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn missing_programs_and_plugins_are_named_with_their_package() {
        let missing = check_program("no-such-program", "tools", true, "nothing works");
        assert_eq!(missing.status, Status::Failure);
        assert_eq!(
            missing.to_string(),
            format!(
                "no-such-program is not in PATH, so nothing works. Install it: {}",
                install_command("tools")
            )
        );
        let directory = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink("/bin/sh", directory.path().join("bridge")).expect("linked");
        let plugins = check_cni_plugins(&[Path::new("/nonexistent"), directory.path()]);
        assert!(plugins.message.contains("plugins host-local, loopback, portmap,"), "{plugins}");
    }

    #[test]
    fn the_socket_of_a_stopped_runtime_is_a_failure() {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("r.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
        assert_eq!(check_external_runtime(&socket).status, Status::Passed);
        drop(listener);
        assert!(check_external_runtime(&socket).message.ends_with("r.sock: nothing is listening"));
    }
}
