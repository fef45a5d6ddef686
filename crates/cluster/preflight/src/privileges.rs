//! Whether this user may run a node, and write to the data directory.

use std::path::Path;

use host::system::access;
use offload::PathExt;

use crate::finding::Finding;
use crate::setup::Setup;

pub fn check(setup: &Setup) -> Vec<Finding> {
    let mut findings = Vec::new();
    if setup.node.is_some() {
        findings.push(check_capabilities(setup));
        findings.extend(check_sysctls());
    }
    if let Some(address) = setup.api_server {
        findings.extend(check_privileged_port(address.port()));
    }
    findings.push(check_data_dir(&setup.data_dir));
    findings
}

pub fn check_capabilities(setup: &Setup) -> Finding {
    if access::administers_network() && access::administers_system() {
        return Finding::passed("CAP_NET_ADMIN and CAP_SYS_ADMIN");
    }

    let alternative =
        if setup.api_server.is_some() { ", or pass --disable-agent for a control plane alone" } else { "" };
    Finding::failure(
        "a node needs root (CAP_NET_ADMIN and CAP_SYS_ADMIN), to set up networks, mounts and containers",
        format!("Run it with sudo or in a privileged container{alternative}."),
    )
}

/// Container runtimes mount /proc/sys read-only, whatever the capabilities.
fn check_sysctls() -> Option<Finding> {
    let error = access::check_writable(Path::new("/proc/sys")).err()?;
    if error.kind() != std::io::ErrorKind::ReadOnlyFilesystem {
        return None;
    }

    Some(Finding::failure(
        "/proc/sys is read-only, so IP forwarding cannot be enabled",
        "Run the container as privileged, or remove ProtectKernelTunables from the systemd unit.",
    ))
}

fn check_privileged_port(port: u16) -> Option<Finding> {
    const CAP_NET_BIND_SERVICE: u32 = 10;

    let sysctl = offload::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").ok()?;
    let first_unprivileged: u16 = sysctl.trim().parse().ok()?;
    if port == 0 || port >= first_unprivileged || host::system::has_capability(CAP_NET_BIND_SERVICE) {
        return None;
    }

    Some(Finding::failure(
        format!("only root may listen on port {port}"),
        "Run it with sudo, or change --https-listen-port.",
    ))
}

fn check_data_dir(directory: &Path) -> Finding {
    let existing = directory.ancestors().find(|path| path.is_present()).unwrap_or(Path::new("."));
    let outcome = if existing.is_directory() {
        access::check_writable(existing)
    } else {
        Err(std::io::ErrorKind::NotADirectory.into())
    };
    let Err(error) = outcome else {
        return Finding::passed(format!("the data directory {} is writable", directory.display()));
    };

    let remedy = match error.kind() {
        std::io::ErrorKind::PermissionDenied => "Run it as root, or pass a --data-dir that this user owns.",
        _ => "Pass another --data-dir.",
    };
    Finding::failure(format!("cannot write to {}: {error}", existing.display()), remedy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn a_data_directory_need_not_exist_but_must_be_possible() {
        let root = tempfile::tempdir().expect("a directory");
        assert_eq!(check_data_dir(&root.path().join("new/data")).status, Status::Passed);
        std::fs::write(root.path().join("file"), "").expect("written");
        assert_eq!(check_data_dir(&root.path().join("file/data")).status, Status::Failure);
        assert!(!root.path().join("new").exists());
    }
}
