//! The kernel's version and features, and the file system that holds container images.

use std::io::Read;
use std::path::Path;

use offload::PathExt;

use crate::finding::{Finding, or_passed};
use crate::setup::{Node, Runtime, Setup};

/// The oldest kernel on which upstream supports kube-proxy's nftables mode; see its `getNFTablesInterface`.
const MIN_KERNEL_VERSION: (u32, u32) = (5, 13);
/// The first kernel with `mount_setattr`.
const MIN_BUILTIN_KERNEL_VERSION: (u32, u32) = (5, 12);
/// Limit on the decompressed kernel configuration.
const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// A build option, and its module if it can be one.
type Feature = (&'static str, &'static str);

const CONTAINERS: [Feature; 9] = [
    ("NET_NS", ""),
    ("PID_NS", ""),
    ("IPC_NS", ""),
    ("UTS_NS", ""),
    ("SECCOMP_FILTER", ""),
    ("OVERLAY_FS", "overlay"),
    ("VETH", "veth"),
    ("BRIDGE", "bridge"),
    ("BRIDGE_NETFILTER", "br_netfilter"),
];
const SERVICES: [Feature; 9] = [
    ("NF_CT_NETLINK", "nf_conntrack_netlink"),
    ("NF_TABLES", "nf_tables"),
    ("NF_CONNTRACK", "nf_conntrack"),
    ("NF_NAT", "nf_nat"),
    ("NFT_CT", "nft_ct"),
    ("NFT_NAT", "nft_nat"),
    ("NFT_MASQ", "nft_masq"),
    ("NFT_NUMGEN", "nft_numgen"),
    ("NFT_REJECT", "nft_reject"),
];
const HOST_PORTS: Feature = ("NFT_FIB_INET", "nft_fib_inet");
const VXLAN: Feature = ("VXLAN", "vxlan");
const WIREGUARD: Feature = ("WIREGUARD", "wireguard");

pub fn check(setup: &Setup, node: &Node) -> Vec<Finding> {
    let release = offload::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let release = release.trim();
    let mut findings = vec![check_version(release)];
    findings.extend(check_build_options(release, node));

    if node.addresses.iter().any(|address| address.is_ipv6())
        || node.pod_cidrs.iter().any(|cidr| !cidr.is_v4())
    {
        findings.extend(check_ipv6());
    }

    if !matches!(node.runtime, Runtime::External(_)) {
        let file_system = host::mount::filesystem_of(nearest_directory(setup)).ok();
        findings.extend(file_system.as_deref().and_then(check_file_system));
        if matches!(node.runtime, Runtime::Builtin { .. }) {
            findings.extend(check_builtin_runtime(release, file_system.as_deref()));
            findings.extend(check_noexec(setup));
        }
    }
    findings
}

fn check_build_options(release: &str, node: &Node) -> Vec<Finding> {
    let Some(config) = read_config(release) else {
        return vec![Finding::unknown("features: neither /proc/config.gz nor /boot/config-* is readable")];
    };

    let index =
        offload::fs::read_to_string(format!("/lib/modules/{release}/modules.dep")).unwrap_or_default();
    let mut findings = check_features(&needed_features(node), &config, |module| {
        Path::new("/sys/module").join(module).is_present() || index.contains(&format!("/{module}.ko"))
    });

    if node.cni_plugins.is_some() && !config.contains("\nCONFIG_NF_TABLES_BRIDGE=") {
        findings.push(Finding::warning(
            "the kernel was built without CONFIG_NF_TABLES_BRIDGE, so a pod can send from the address of another on this node",
            "Boot a kernel that has this option, or drop the capability NET_RAW from untrusted pods.",
        ));
    }
    findings
}

fn needed_features(node: &Node) -> Vec<Feature> {
    let mut needed = CONTAINERS.to_vec();
    if node.kube_proxy {
        needed.extend(SERVICES);
    }
    if node.vxlan {
        needed.push(VXLAN);
    }
    if node.wireguard_port.is_some() {
        needed.push(WIREGUARD);
    }
    if matches!(node.runtime, Runtime::Builtin { .. }) {
        needed.push(HOST_PORTS);
    }
    needed
}

/// The data directory, or where it will be created.
fn nearest_directory(setup: &Setup) -> &Path {
    setup.data_dir.ancestors().find(|path| path.is_present()).unwrap_or(Path::new("."))
}

/// A file system's name does not tell: ZFS can hold an overlay from version 2.2 on, and XFS only with `ftype=1`.
pub fn try_overlay(setup: &Setup, node: &Node) -> Option<Finding> {
    if matches!(node.runtime, Runtime::External(_)) {
        return None;
    }
    if !host::system::access::administers_system() {
        return Some(Finding::unknown("only root can try overlayfs"));
    }

    let directory = nearest_directory(setup);
    Some(match host::containers::overlay::try_overlay(directory) {
        Ok(()) => Finding::passed(format!("overlayfs works in {}", directory.display())),
        // containerd has other snapshotters.
        Err(error) => Finding::problem(
            matches!(node.runtime, Runtime::Builtin { .. }),
            format!("overlayfs does not work in {}: {error}", directory.display()),
            "Run `modprobe overlay`, and pass a --data-dir on ext4, XFS, Btrfs, or ZFS 2.2 or later.",
        ),
    })
}

fn check_builtin_runtime(release: &str, file_system: Option<&str>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if parse_version(release).is_some_and(|version| version < MIN_BUILTIN_KERNEL_VERSION) {
        let (major, minor) = MIN_BUILTIN_KERNEL_VERSION;
        findings.push(Finding::failure(
            format!("the built-in runtime needs Linux {major}.{minor}"),
            "Upgrade the kernel, or use --container-runtime containerd.",
        ));
    }
    if file_system == Some("overlay") {
        findings.push(Finding::failure(
            "the data directory is on overlayfs, where the built-in runtime cannot create containers",
            "Mount a volume there, or use --container-runtime containerd.",
        ));
    }
    findings
}

/// The built-in runtime runs its helper programs from its directory.
fn check_noexec(setup: &Setup) -> Option<Finding> {
    let directory = setup.data_dir.join("agent/runtime");
    let existing = directory.ancestors().find(|path| path.is_present())?;
    match offload::in_place(|| rustix::fs::statvfs(existing)) {
        Ok(mount) if mount.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC) => Some(Finding::failure(
            "the data directory is mounted with noexec, so the built-in runtime does not start",
            "Run `mount -o remount,exec` on its file system and remove noexec from /etc/fstab, or pass another --data-dir.",
        )),
        Ok(_) => None,
        Err(error) => Some(Finding::unknown(format!("the mount options of {}: {error}", existing.display()))),
    }
}

fn parse_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit());
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

fn check_version(release: &str) -> Finding {
    let (major, minor) = MIN_KERNEL_VERSION;
    match parse_version(release) {
        Some(found) if found >= MIN_KERNEL_VERSION => Finding::passed(format!("Linux {release}")),
        Some(_) => Finding::warning(
            format!("Linux {release} is older than {major}.{minor}, and may reject the rules for Services"),
            "Upgrade the kernel.",
        ),
        None => Finding::unknown(format!("unrecognized kernel version {release:?}")),
    }
}

fn read_config(release: &str) -> Option<String> {
    if let Ok(file) = offload::fs::File::open("/proc/config.gz")
        && let Ok(config) = std::io::read_to_string(flate2::read::GzDecoder::new(file).take(MAX_CONFIG_BYTES))
    {
        return Some(config);
    }

    let files = [format!("/boot/config-{release}"), format!("/lib/modules/{release}/config")];
    files.iter().find_map(|file| offload::fs::read_to_string(file).ok())
}

fn check_features(needed: &[Feature], config: &str, has_module: impl Fn(&str) -> bool) -> Vec<Finding> {
    let mut absent = Vec::new();
    let mut uninstalled = Vec::new();
    for (option, module) in needed {
        let is_set_to = |value: &str| config.contains(&format!("\nCONFIG_{option}={value}\n"));
        if is_set_to("y") || (!module.is_empty() && has_module(module)) {
            continue;
        }
        if is_set_to("m") {
            uninstalled.push(*module);
        } else {
            absent.push(format!("CONFIG_{option}"));
        }
    }

    let mut findings = Vec::new();
    if !absent.is_empty() {
        let message = format!("the kernel was built without {}", absent.join(", "));
        findings.push(Finding::failure(
            message,
            "Boot a kernel that has these options, such as the distribution's.",
        ));
    }
    // In a container the files are absent, and the host may still load the modules.
    if !uninstalled.is_empty() {
        findings.push(Finding::warning(
            format!("the modules {} are neither loaded nor installed for this kernel", uninstalled.join(", ")),
            "Reboot if the kernel was upgraded, or install its modules (Ubuntu: linux-modules-extra). In a container, \
             load them on the host.",
        ));
    }

    or_passed(findings, "namespaces, overlayfs, bridges and packet filtering")
}

fn check_ipv6() -> Option<Finding> {
    let disabled = offload::fs::read_to_string("/proc/sys/net/ipv6/conf/default/disable_ipv6");
    if disabled.is_ok_and(|value| value.trim() == "0") {
        return None;
    }

    Some(Finding::failure(
        "IPv6 is disabled, but the node or the cluster has IPv6 addresses",
        "Set the sysctl net.ipv6.conf.default.disable_ipv6=0, and do not boot with ipv6.disable=1.",
    ))
}

fn check_file_system(kind: &str) -> Option<Finding> {
    let unsuitable = ["nfs", "cifs", "smb", "fuse", "vfat", "exfat", "ntfs", "9p", "virtiofs", "ecryptfs"];
    if !unsuitable.iter().any(|name| kind.starts_with(name)) {
        return None;
    }

    Some(Finding::warning(
        format!("the data directory is on {kind}, where overlayfs usually cannot hold containers"),
        "Pass a --data-dir on ext4, XFS or Btrfs.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn versions_are_compared_by_number() {
        let table = [
            ("6.1.0-18-amd64", Status::Passed),
            ("5.13-rc1", Status::Passed),
            ("5.4.0", Status::Warning),
            ("", Status::Unknown),
        ];
        for (release, status) in table {
            assert_eq!(check_version(release).status, status, "{release}");
        }
    }

    #[test]
    fn an_option_is_built_in_or_has_its_module() {
        let needed = [("NET_NS", ""), ("VETH", "veth"), VXLAN, ("BRIDGE", "bridge")];
        let config = "#\nCONFIG_NET_NS=y\nCONFIG_VETH=m\nCONFIG_VXLAN=m\n# CONFIG_BRIDGE is not set\nCONFIG_BRIDGE_X=y\n";
        let found = check_features(&needed, config, |module| module == "veth");
        assert_eq!(found[0].message, "the kernel was built without CONFIG_BRIDGE");
        assert!(
            found[1].status == Status::Warning && found[1].message.contains("modules vxlan are"),
            "{found:?}"
        );
        assert_eq!(check_features(&needed, config, |_| true)[0].status, Status::Passed);
    }
}
