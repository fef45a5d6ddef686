//! Runs postStart and preStop hooks: exec, httpGet and sleep.

use std::time::Duration;

use anyhow::anyhow;
use cri::messages::ExecSyncRequest;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};

use crate::containers::probes::{HttpTarget, port_number, send_hook_request};
use crate::rules::pod::full_name;
use crate::shared::runtime::Runtime;

/// For postStart hooks, which may take as long as they like. The pod's termination abandons them.
pub(super) const NO_TIMEOUT: Duration = Duration::MAX;

#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct HookError {
    cause: anyhow::Error,
    /// What an exec hook printed.
    output: String,
}

impl HookError {
    fn without_output(cause: impl Into<anyhow::Error>) -> Self {
        Self { cause: cause.into(), output: String::new() }
    }

    /// Upstream's message for the container's status.
    pub fn describe(&self, pod: &Pod, container: &Container, hook: &LifecycleHandler) -> String {
        let failure = format!(
            "for Container {:?} in Pod {:?} failed - error: {}",
            container.name,
            full_name(pod),
            self.cause
        );

        if let Some(exec) = &hook.exec {
            let command = exec.command.as_deref().unwrap_or_default().join(" ");
            return format!("Exec lifecycle hook ([{command}]) {failure}, message: {:?}", self.output);
        }
        let path = hook.http_get.as_ref().and_then(|get| get.path.as_deref()).unwrap_or_default();
        format!("HTTP lifecycle hook ({path}) {failure}")
    }
}

/// Runs one hook to its end. Returns the note of a `LifecycleHTTPFallback` event, if one is due.
pub(crate) async fn run(
    runtime: &dyn Runtime,
    container: &Container,
    container_id: &str,
    pod_ip: &str,
    hook: &LifecycleHandler,
    timeout: Duration,
) -> Result<Option<String>, HookError> {
    if let Some(exec) = &hook.exec {
        let cmd = exec.command.clone().unwrap_or_default();
        // The CRI takes zero as no timeout, so a short one must not be rounded down to it.
        let timeout_seconds = if timeout == NO_TIMEOUT {
            0
        } else {
            i64::try_from(timeout.as_secs().max(1)).unwrap_or(i64::MAX)
        };
        let request = ExecSyncRequest {
            container_id: container_id.to_owned(),
            cmd: cmd.clone(),
            timeout: timeout_seconds,
        };

        let response = runtime.exec(request).await.map_err(HookError::without_output)?;
        if response.exit_code == 0 {
            return Ok(None);
        }

        let stderr = String::from_utf8_lossy(&response.stderr);
        return Err(HookError {
            cause: anyhow!("command '{}' exited with {}: {stderr}", cmd.join(" "), response.exit_code),
            output: format!("{}{stderr}", String::from_utf8_lossy(&response.stdout)),
        });
    }

    if let Some(get) = &hook.http_get {
        let port = port_number(container, &get.port).map_err(HookError::without_output)?;
        let target = HttpTarget::of(get, pod_ip, port, "kube-lifecycle");
        return send_hook_request(&target, timeout).await.map_err(HookError::without_output);
    }

    if let Some(sleep_action) = &hook.sleep {
        let duration = Duration::from_secs(u64::try_from(sleep_action.seconds).unwrap_or(0));
        tokio::time::sleep(duration.min(timeout)).await;
    }

    // Stored data: a `tcpSocket` hook does nothing. Upstream fails it, which would kill the containers of stored workloads.
    Ok(None)
}
