//! The cgroup hierarchy and its controllers.

use std::io::ErrorKind;
use std::path::PathBuf;

use host::cgroup::Hierarchy;

use crate::finding::{Finding, or_passed};

pub fn check() -> Vec<Finding> {
    let (version, available, roots): (_, Vec<String>, Vec<PathBuf>) = match Hierarchy::detect() {
        Ok(Hierarchy::V1(mounts)) => (1, mounts.keys().cloned().collect(), mounts.into_values().collect()),
        Ok(Hierarchy::V2(root)) => match offload::fs::read_to_string(root.join("cgroup.controllers")) {
            Ok(text) => (2, text.split_whitespace().map(str::to_owned).collect(), vec![root]),
            Err(error) => return vec![Finding::unknown(format!("cannot read {}: {error}", root.display()))],
        },
        Err(error) => {
            return vec![Finding::failure(
                error.to_string(),
                "Mount one: mount -t cgroup2 none /sys/fs/cgroup",
            )];
        }
    };
    let mut findings = missing_controllers(&available);
    let read_only = roots.iter().find(|root| {
        host::access::check_writable(root).is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
    });
    findings.extend(read_only.map(|root| {
        Finding::failure(
            format!("{} is read-only, so no pod can start", root.display()),
            "Run the container as privileged, or remove ProtectControlGroups from the systemd unit.",
        )
    }));
    or_passed(findings, format!("cgroup v{version} with the cpu, memory and pids controllers"))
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
    let missing = table.into_iter().filter(|(name, ..)| !available.iter().any(|known| known == name));
    let finding = |(name, required, remedy)| {
        Finding::problem(required, format!("the {name} cgroup controller is not available"), remedy)
    };
    missing.map(finding).collect()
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
