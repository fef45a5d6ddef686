//! The cgroup hierarchy and its controllers.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use host::cgroup::Hierarchy;

use crate::finding::{Finding, or_passed};

pub fn check() -> Vec<Finding> {
    match Hierarchy::detect() {
        Ok(Hierarchy::V1(mounts)) => {
            let (controllers, roots): (Vec<String>, Vec<PathBuf>) = mounts.into_iter().unzip();
            check_hierarchy(1, &controllers, &roots)
        }
        Ok(Hierarchy::V2(root)) => match offload::fs::read_to_string(root.join("cgroup.controllers")) {
            Ok(text) => {
                let controllers: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
                check_hierarchy(2, &controllers, &[root])
            }
            Err(error) => vec![Finding::unknown(format!("cannot read {}: {error}", root.display()))],
        },
        Err(error) => {
            vec![Finding::failure(error.to_string(), "Mount one: mount -t cgroup2 none /sys/fs/cgroup")]
        }
    }
}

fn check_hierarchy(version: u8, controllers: &[String], roots: &[PathBuf]) -> Vec<Finding> {
    let mut findings = missing_controllers(controllers);
    if let Some(root) = roots.iter().find(|root| is_read_only(root)) {
        findings.push(Finding::failure(
            format!("{} is read-only, so no pod can start", root.display()),
            "Run the container as privileged, or remove ProtectControlGroups from the systemd unit.",
        ));
    }

    or_passed(findings, format!("cgroup v{version} with the cpu, memory and pids controllers"))
}

fn is_read_only(root: &Path) -> bool {
    host::system::access::check_writable(root)
        .is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
}

fn missing_controllers(available: &[String]) -> Vec<Finding> {
    const DELEGATE: &str = "Enable it in the kernel, or delegate it to this container.";
    let table = [
        ("cpu", true, DELEGATE),
        (
            "memory",
            true,
            "Add cgroup_enable=memory to the kernel's command line (Raspberry Pi: /boot/firmware/cmdline.txt) and \
             reboot, or delegate it to this container.",
        ),
        ("pids", false, DELEGATE),
    ];

    let mut findings = Vec::new();
    for (name, required, remedy) in table {
        if !available.iter().any(|known| known == name) {
            let message = format!("the {name} cgroup controller is not available");
            findings.push(Finding::problem(required, message, remedy));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raspberry_pi_lacks_the_memory_controller() {
        let found = missing_controllers(&["cpuset", "cpu", "io", "pids"].map(str::to_owned));
        assert!(found.len() == 1 && found[0].to_string().contains("cgroup_enable=memory"), "{found:?}");
    }
}
