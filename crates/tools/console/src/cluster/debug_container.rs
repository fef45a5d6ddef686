//! An ephemeral container that brings a shell to a pod whose images have none, as `kubectl debug` adds it.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::entry::{all_containers, container_status};
use crate::api;

pub const DEFAULT_IMAGE: &str = "busybox:1.37";
/// An ephemeral container cannot be removed, so it has to exit by itself.
const LIFETIME: Duration = Duration::from_hours(8);
/// Includes the pull of the image.
const START_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For a pod that forbids root, but leaves the user to its images.
const NOBODY: u32 = 65534;

/// A container that sees the processes of `target`.
pub fn build(pod: &Value, target: &str, image: &str) -> Result<Value> {
    let find = |name: &str| all_containers(pod).find(|container| container["name"] == name);
    let original = find(target).with_context(|| format!("the pod has no container {target:?}"))?;

    let mut number = pod.array_at("/spec/ephemeralContainers").len() + 1;
    while find(&format!("debugger-{number}")).is_some() {
        number += 1;
    }

    // The target's settings have passed admission before, and only the user of a process may read its files.
    let mut security = original["securityContext"].as_object().cloned().unwrap_or_default();
    let effective =
        |field: &str| original["securityContext"].get(field).or(pod["spec"]["securityContext"].get(field));
    if effective("runAsUser").is_none() {
        match container_status(pod, target).pointer("/user/linux") {
            Some(user) => {
                security.insert("runAsUser".to_owned(), user["uid"].clone());
                security.insert("runAsGroup".to_owned(), user["gid"].clone());
            }
            None if effective("runAsNonRoot") == Some(&Value::Bool(true)) => {
                security.insert("runAsUser".to_owned(), NOBODY.into());
            }
            None => {}
        }
    }

    Ok(json!({
        "name": format!("debugger-{number}"), "image": image, "targetContainerName": target,
        "command": ["sleep", LIFETIME.as_secs().to_string()], "securityContext": security,
    }))
}

pub async fn wait_until_running(client: &Client, pod_path: &str, name: &str) -> Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let pod = api::get(client, pod_path).await?;
        if has_started(&container_status(&pod, name)["state"])? {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("the debug container has not started within 5 minutes")
}

fn has_started(state: &Value) -> Result<bool> {
    let Some(details) = state.get("terminated").or(state.get("waiting")) else {
        return Ok(state["running"].is_object());
    };
    match details.str_field("reason") {
        "" | "ContainerCreating" | "PodInitializing" => Ok(false),
        reason => bail!("the debug container does not run: {reason} {}", details.str_field("message")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_has_a_free_name_and_the_restrictions_of_its_target() {
        let mut pod = json!({"spec": {
            "securityContext": {"runAsNonRoot": true},
            "containers": [{"name": "debugger-1", "securityContext": {"allowPrivilegeEscalation": false}}],
        }});
        let container = build(&pod, "debugger-1", "tools").expect("a container");
        assert_eq!(container["name"], "debugger-2");
        assert_eq!(
            container["securityContext"],
            json!({"allowPrivilegeEscalation": false, "runAsUser": NOBODY})
        );

        pod["status"] =
            json!({"containerStatuses": [{"name": "debugger-1", "user": {"linux": {"uid": 7, "gid": 8}}}]});
        assert_eq!(
            build(&pod, "debugger-1", "tools").expect("a container")["securityContext"]["runAsUser"],
            7
        );
        assert!(build(&pod, "missing", "tools").is_err());
    }

    #[test]
    fn a_failed_pull_ends_the_wait() {
        for (state, expected) in [
            (Value::Null, Some(false)),
            (json!({"waiting": {"reason": "ContainerCreating"}}), Some(false)),
            (json!({"running": {}}), Some(true)),
            (json!({"waiting": {"reason": "ErrImagePull"}}), None),
            (json!({"terminated": {"reason": "StartError"}}), None),
        ] {
            assert_eq!(has_started(&state).ok(), expected, "{state}");
        }
    }
}
