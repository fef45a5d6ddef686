//! Devices and GPUs that a container lacks or may not use, and restarts that are not its fault.

use api_machinery::clock::Clock;
use api_machinery::patch::merge;
use k8s_openapi::jiff::SignedDuration;
use serde_json::{Value, json};
use why::ObjectQuery;

use crate::chains::api_of;

fn ago(seconds: i64) -> String {
    (Clock::system().now() - SignedDuration::from_secs(seconds)).to_string()
}

/// A pod whose container has these fields, and by default crashed a minute ago.
fn pod(container: &Value, status: &Value) -> Value {
    let crashed = json!({
        "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 4,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"exitCode": 1, "startedAt": ago(60), "finishedAt": ago(60)}},
    });
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "app", "namespace": "home", "uid": "app", "creationTimestamp": ago(900)},
        "spec": {
            "nodeName": "a", "restartPolicy": "Always",
            "containers": [merge::apply(&json!({"name": "c", "image": "app"}), container)],
            "volumes": [
                {"name": "stick", "hostPath": {"path": "/dev/serial/by-id/usb-stick"}},
                {"name": "memory", "emptyDir": {}},
            ],
        },
        "status": {"phase": "Running", "startTime": ago(900), "containerStatuses": [merge::apply(&crashed, status)]},
    })
}

fn warning(reason: &str, message: &str, age: i64) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": "e", "namespace": "home"},
        "involvedObject": {"uid": "app"}, "type": "Warning", "reason": reason, "message": message, "lastTimestamp": ago(age),
    })
}

fn with_stick() -> Value {
    json!({"volumeMounts": [{"name": "stick", "mountPath": "/dev/ttyUSB0"}]})
}

fn running_since(seconds: i64) -> Value {
    json!({"ready": true, "state": {"waiting": null, "running": {"startedAt": ago(seconds)}}})
}

async fn why(objects: Vec<Value>) -> String {
    let query = ObjectQuery::parse("pod/app").expect("a query");
    why::explain_object(&api_of(objects), "home", &query).await.expect("an explanation").to_string()
}

#[tokio::test]
async fn an_error_about_a_device_gets_the_remedy_for_devices() {
    let from_plugin =
        json!({"resources": {"limits": {"example.com/dri": "1"}}, "securityContext": {"runAsUser": 1000}});
    let with_memory = json!({"volumeMounts": [{"name": "memory", "mountPath": "/dev/cache"}], "securityContext": {"runAsUser": 1000}});
    let cases = [
        (
            from_plugin.clone(),
            "error: can't open '/dev/dri/renderD128': Permission denied",
            "supplementalGroups",
        ),
        (
            from_plugin.clone(),
            "error: can't open '/dev/dri/card1': No such file or directory",
            "do not include",
        ),
        (with_stick(), "error: can't open '/dev/ttyUSB0': Operation not permitted", "device plugin"),
        (with_stick(), "error: can't create /dev/ttyUSB0: Is a directory", "a directory took its place"),
        (with_stick(), "error: open /dev/ttyUSB0: no such device", "/dev/serial/by-id"),
        (json!({}), "error: open /dev/ttyACM0: no such file or directory", "neither requests a device"),
        (
            json!({}),
            "error: libcuda.so.1: cannot open shared object file: No such file",
            "runtimeClassName to nvidia",
        ),
        // These are ordinary files.
        (with_memory, "error: open /dev/cache/a: permission denied", "fsGroup"),
        (from_plugin, "error: open /dev/shm/a: permission denied", "lacks that permission"),
    ];
    for (container, log, expected) in cases {
        let mut pod = pod(&container, &json!({}));
        pod["log"] = log.into();
        let text = why(vec![pod]).await;
        assert!(text.contains(expected), "{log}:\n{text}");
    }
}

#[tokio::test]
async fn a_device_that_is_gone_explains_more_than_the_last_exit() {
    let failed =
        |age| warning("Failed", "Error: failed to read the device \"/dev/ttyUSB0\": No such file", age);

    let text = why(vec![pod(&json!({}), &json!({})), failed(5)]).await;
    assert!(text.contains("cannot be created again") && text.contains("Plug the device"), "{text}");

    let text = why(vec![pod(&json!({}), &json!({})), failed(300)]).await;
    assert!(text.contains("exited with code 1") && !text.contains("Plug"), "{text}");
}

#[tokio::test]
async fn the_errors_of_runtimes_get_their_remedies() {
    let waiting = |reason, message| json!({"lastState": null, "state": {"waiting": {"reason": reason, "message": message}}});
    for (reason, message, expected) in [
        ("CreateContainerError", "unresolvable CDI devices nvidia.com/gpu=0", "nvidia-ctk cdi generate"),
        (
            "CreateContainerError",
            "failed to generate spec: lstat /dev/sdx: no such file or directory",
            "Plug the",
        ),
        (
            "CreateContainerConfigError",
            "containerd 1.6.20 does not support CDI devices",
            "Upgrade the node's",
        ),
    ] {
        let text = why(vec![pod(&json!({}), &waiting(reason, message))]).await;
        assert!(text.contains(expected), "{text}");
    }

    for (message, expected) in [
        ("no runtime for \"nvidia\" is configured", "Container Toolkit"),
        ("error constructing low-level runtime: no runtime binary found from candidate list", "Install runc"),
    ] {
        let creating = pod(&json!({}), &waiting("ContainerCreating", ""));
        let text = why(vec![creating, warning("FailedCreatePodSandBox", message, 5)]).await;
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn a_start_without_a_device_is_noted_only_for_that_run_of_that_container() {
    let missing = warning("DeviceMissing", "device /dev/serial/by-id/usb-stick does not exist", 200);
    for (container, seconds, is_noted) in
        [(with_stick(), 199, true), (with_stick(), 50, false), (json!({}), 199, false)]
    {
        let text = why(vec![pod(&container, &running_since(seconds)), missing.clone()]).await;
        assert_eq!(text.contains("started without a device"), is_noted, "{text}");
    }
}

#[tokio::test]
async fn stops_of_the_node_are_not_a_restart_loop() {
    for (reason, is_loop) in [("Error", true), ("NodeShutdown", false)] {
        let mut status = running_since(3);
        status["lastState"] = json!({"terminated": {"exitCode": 143, "reason": reason}});
        let text = why(vec![pod(&json!({}), &status)]).await;
        assert_eq!(text.contains("keeps restarting"), is_loop, "{text}");
    }
}
