//! Validation of Windows HostProcess containers.

use api_machinery::field::Errors;
use serde_json::Value;

use crate::at::At;

/// Either all containers of a pod are host processes or none is, and host processes use the host's network.
pub(super) fn validate_host_process(spec: &At, errors: &mut Errors) {
    let setting = |holder: &At| {
        holder
            .get("securityContext")
            .get("windowsOptions")
            .get("hostProcess")
            .value()
            .and_then(Value::as_bool)
    };
    let of_pod = setting(spec);
    let mut containers = 0;
    let mut host_processes = 0;
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let own = setting(&container);
            if let Some((of_pod, _)) = of_pod.zip(own).filter(|(of_pod, own)| of_pod != own) {
                let detail =
                    format!("pod hostProcess value must be identical if both are specified, was {of_pod}");
                container
                    .get("securityContext")
                    .get("windowsOptions")
                    .get("hostProcess")
                    .invalid(errors, detail);
            }
            containers += 1;
            host_processes += usize::from(own.or(of_pod) == Some(true));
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
