//! What differs between Linux distributions: how packages are installed, what they are called, and where their files are.

use std::path::{Path, PathBuf};

use crate::system::access::is_executable;

/// The directories of the packaged CNI plugins: Debian's, and that of Fedora, RHEL, SUSE and Alpine.
pub const CNI_PLUGIN_DIRS: [&str; 2] = ["/usr/lib/cni", "/usr/libexec/cni"];

/// Distributions that share a package manager.
struct Family {
    /// Values of `ID` or `ID_LIKE` in os-release.
    ids: &'static [&'static str],
    install: &'static str,
    /// Debian's name of a package, and this family's if it differs.
    names: &'static [(&'static str, &'static str)],
}

const CNI: &str = "containernetworking-plugins";
const FAMILIES: [Family; 5] = [
    Family { ids: &["debian", "ubuntu"], install: "apt-get install", names: &[] },
    Family {
        ids: &["fedora", "rhel", "centos"],
        install: "dnf install",
        names: &[
            ("etcd-server", "etcd"),
            ("nfs-common", "nfs-utils"),
            ("uidmap", "shadow-utils"),
            ("iptables", "iptables-nft"),
        ],
    },
    Family {
        ids: &["alpine"],
        install: "apk add",
        names: &[
            ("etcd-server", "etcd"),
            ("nfs-common", "nfs-utils"),
            ("uidmap", "shadow-subids"),
            (CNI, "cni-plugins"),
        ],
    },
    Family {
        ids: &["suse", "opensuse"],
        install: "zypper install",
        names: &[
            ("etcd-server", "etcd"),
            ("nfs-common", "nfs-client"),
            ("uidmap", "shadow"),
            (CNI, "cni-plugins"),
        ],
    },
    Family {
        ids: &["arch"],
        install: "pacman -S",
        names: &[
            ("etcd-server", "etcd"),
            ("nfs-common", "nfs-utils"),
            ("uidmap", "shadow"),
            (CNI, "cni-plugins"),
        ],
    },
];

/// The command that installs a package on this machine, or a description if the distribution is unknown.
pub fn install_command(debian_package: &str) -> String {
    install_command_on(&crate::files::read_lossy("/etc/os-release").unwrap_or_default(), debian_package)
}

fn install_command_on(os_release: &str, debian_package: &str) -> String {
    let lists =
        os_release.lines().filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    let mut ids = lists.flat_map(|list| list.split([' ', '"', '\'']));
    let Some(family) = ids.find_map(|id| FAMILIES.iter().find(|family| family.ids.contains(&id))) else {
        return format!("on Debian, the package is {debian_package}");
    };

    let renamed = family.names.iter().find(|(debian, _)| *debian == debian_package);
    format!("{} {}", family.install, renamed.map_or(debian_package, |(_, own)| own))
}

/// The one of [`CNI_PLUGIN_DIRS`] that has the plugins, or else the first.
pub fn cni_plugins_dir() -> PathBuf {
    let found =
        CNI_PLUGIN_DIRS.into_iter().find(|directory| is_executable(&Path::new(directory).join("bridge")));
    found.unwrap_or(CNI_PLUGIN_DIRS[0]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_distribution_gets_the_commands_of_its_family() {
        for (os_release, expected) in [
            ("ID=raspbian\nID_LIKE=debian", "apt-get install nfs-common"),
            ("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"", "dnf install nfs-utils"),
            ("VERSION_ID=3.22\nID=alpine", "apk add nfs-utils"),
            ("ID=nixos", "on Debian, the package is nfs-common"),
        ] {
            assert_eq!(install_command_on(os_release, "nfs-common"), expected);
        }
    }
}
