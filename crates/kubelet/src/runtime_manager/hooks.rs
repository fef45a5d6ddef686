//! Runs postStart and preStop hooks: exec, httpGet and sleep.

use std::time::Duration;

use cri::messages::ExecSyncRequest;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler};

use crate::probes::{HttpTarget, port_number, reach};
use crate::runtime::Runtime;

/// Runs one hook to its end. The caller bounds its time. Returns the note of a `LifecycleHTTPFallback` event, if one is due.
pub(crate) async fn run(
    runtime: &dyn Runtime,
    container: &Container,
    container_id: &str,
    pod_ip: &str,
    hook: &LifecycleHandler,
    limit: Duration,
) -> Result<Option<String>, String> {
    if let Some(exec) = &hook.exec {
        let cmd = exec.command.clone().unwrap_or_default();
        let timeout = i64::try_from(limit.as_secs().max(1)).unwrap_or(i64::MAX);
        let request = ExecSyncRequest { container_id: container_id.to_owned(), cmd: cmd.clone(), timeout };
        let response = runtime.exec(request).await.map_err(|error| error.to_string())?;
        if response.exit_code == 0 {
            return Ok(None);
        }
        let output = String::from_utf8_lossy(&response.stderr).into_owned();
        return Err(format!("command '{}' exited with {}: {output}", cmd.join(" "), response.exit_code));
    }
    if let Some(get) = &hook.http_get {
        let port = port_number(container, &get.port)?;
        let target = HttpTarget::of(get, pod_ip, port, "kube-lifecycle");
        return reach(&target, limit).await;
    }
    if let Some(pause) = &hook.sleep {
        let wanted = Duration::from_secs(u64::try_from(pause.seconds).unwrap_or(0));
        tokio::time::sleep(wanted.min(limit)).await;
    }
    Ok(None)
}
