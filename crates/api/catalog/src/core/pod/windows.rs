//! Validation of Windows HostProcess containers.

use api_machinery::field::Errors;
use serde_json::Value;

use crate::at::At;

/// Either all containers of a pod are host processes or none is, and host processes use the host's network.
/// Follows upstream's `validateWindowsHostProcessPod`.
pub(super) fn validate_host_process(spec: &At, errors: &mut Errors) {
    let pod_setting = host_process_setting(spec);
    let mut containers = 0;
    let mut host_processes = 0;
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let own = host_process_setting(&container);
            if let Some(pod_setting) = pod_setting
                && own.is_some_and(|own| own != pod_setting)
            {
                let detail = format!(
                    "pod hostProcess value must be identical if both are specified, was {pod_setting}"
                );
                container
                    .get("securityContext")
                    .get("windowsOptions")
                    .get("hostProcess")
                    .invalid(errors, detail);
            }
            containers += 1;
            host_processes += usize::from(own.or(pod_setting) == Some(true));
        }
    }
    if host_processes == 0 {
        return;
    }

    if host_processes != containers {
        let detail =
            "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        spec.invalid_as(errors, "", detail);
    }
    if !spec.get("hostNetwork").flag() {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.get("hostNetwork").invalid_as(errors, false, detail);
    }
}

fn host_process_setting(pod_or_container: &At) -> Option<bool> {
    let context = pod_or_container.get("securityContext");
    context.get("windowsOptions").get("hostProcess").value().and_then(Value::as_bool)
}
