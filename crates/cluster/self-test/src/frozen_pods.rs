//! Notices that another program has frozen a cgroup above pods. They then neither run nor start, and no request fails for minutes.

use std::io::ErrorKind;

use host::cgroup::Freezer;
use kubelet::config::self_test_link::PodSettings;
use pod_rules::node_problems::{CONTAINER_PROBLEM, PODS_CANNOT_START};

use crate::components::failed_read;
use crate::findings::Finding;

const REMEDY: &str = "Find the program that has frozen it. To thaw it, write 0 to its cgroup.freeze, or with cgroup v1, THAWED to \
                      its freezer.state.";

pub fn find(freezer: &Freezer, pods: &PodSettings) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (class, group) in &pods.parent_cgroups {
        match freezer.is_freezing(group) {
            Ok(false) => {}
            Ok(true) => {
                let (condition, whose) = match class {
                    Some(class) => (CONTAINER_PROBLEM, format!("{class} pods")),
                    None => (PODS_CANNOT_START, "pods".to_owned()),
                };
                let message = format!("the cgroup {group} is frozen, so {whose} neither run nor start");
                findings.push(Finding::new(condition, "CgroupFrozen", &message, REMEDY));
            }
            // It is created with its first pod.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                findings.push(failed_read(&format!("the state of the cgroup {group}"), &error));
                // The others would repeat it.
                break;
            }
        }
    }
    findings
}
