//! What a write still waits for once the server has accepted it. `None` means that it has had its effect.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use why::{Text, text};

/// Why a workload's pods would not all get a new template.
pub fn held_rollout(workload: &Value) -> Option<&'static str> {
    let spec = &workload["spec"];
    if spec["replicas"] == 0 {
        Some("It has no pods, so nothing restarts until it is scaled up.")
    } else if spec["paused"] == true {
        Some("Its pods stay as they are until its rollout is resumed.")
    } else if meta::kind(workload) == "ReplicaSet" {
        Some("Its pods stay as they are until you delete them: a ReplicaSet has no rollouts.")
    } else if spec["updateStrategy"]["type"] == "OnDelete" {
        Some("Its pods stay as they are until you delete them: its updateStrategy is OnDelete.")
    } else if spec["updateStrategy"]["rollingUpdate"]["partition"].as_i64() > Some(0) {
        Some("The pods below its partition stay as they are until you lower that.")
    } else {
        None
    }
}

/// For a write that has turned `before` into `after`.
pub fn of_update(before: &Value, after: &Value) -> Option<Text> {
    let (old, new) = (&before["spec"], &after["spec"]);
    let kind = meta::kind(after);
    let is_workload = meta::api_version(after) == "apps/v1";
    let is_scaled = (is_workload || kind == "Scale") && old["replicas"] != new["replicas"];
    let has_new_data = ["data", "binaryData"].iter().any(|field| before[field] != after[field]);

    let waiting = match kind {
        _ if is_workload && old["template"] != new["template"] => {
            held_rollout(after).unwrap_or("It waits for its new pods to become ready.")
        }
        _ if is_scaled && new["replicas"].as_i64() > old["replicas"].as_i64() => {
            "It waits for its new pods to become ready."
        }
        _ if is_scaled => "It waits for its surplus pods to stop.",
        "ConfigMap" | "Secret" if has_new_data => {
            "Containers that have read the old values keep them until they read them again or restart."
        }
        "PersistentVolumeClaim" if old["resources"] != new["resources"] => {
            "It waits for its volume to be resized."
        }
        "Pod" if old["containers"] != new["containers"] => "It waits for its node to apply the change.",
        "Job" if old["suspend"] != new["suspend"] && new["suspend"] == true => {
            "It waits for its pods to stop."
        }
        "CronJob" if new["suspend"] == true && !after.array_at("/status/active").is_empty() => {
            "The Jobs that have started keep running."
        }
        "CronJob" => return None,
        _ if meta::generation(after) > meta::generation(before) && after.get("status").is_some() => {
            "It waits for its controller to apply the change."
        }
        _ => return None,
    };
    Some(waiting.into())
}

/// For the server's response to a deletion. `obstacle` is what was known to hold it up.
pub fn of_deletion(response: &Value, obstacle: Option<&Text>) -> Option<Text> {
    if !meta::is_deleting(response) {
        return None;
    }

    let finalizers = meta::finalizers(response);
    if let Some(obstacle) = obstacle {
        Some(obstacle.clone())
    } else if meta::deletion_grace_period_seconds(response) > Some(0) {
        Some("It is deleted once its node has stopped its containers.".into())
    } else if !response.array_at("/spec/finalizers").is_empty() && meta::kind(response) == "Namespace" {
        Some("It is deleted once everything in it is gone.".into())
    } else if !finalizers.is_empty() {
        Some(text!("It is deleted once its finalizers are removed: {}", Text::join(&finalizers, ", ")))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_template_reaches_the_pods_unless_a_setting_holds_it() {
        let before =
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {"replicas": 2, "template": 1}});
        for (field, value, expected) in [
            ("minReadySeconds", json!(1), "waits for its new pods"),
            ("replicas", json!(0), "nothing restarts"),
            ("paused", json!(true), "is resumed"),
            ("updateStrategy", json!({"type": "OnDelete"}), "until you delete them"),
            ("updateStrategy", json!({"rollingUpdate": {"partition": 1}}), "below its partition"),
        ] {
            let mut after = before.clone();
            after["spec"]["template"] = 2.into();
            after["spec"][field] = value;

            assert!(of_update(&before, &after).is_some_and(|text| text.contains(expected)), "{after}");
        }
        assert_eq!(of_update(&before, &before), None);
    }

    #[test]
    fn a_deletion_is_done_only_if_nothing_keeps_the_object() {
        let marked = |seconds: u8, finalizers: &[&str]| {
            let metadata = json!({
                "deletionTimestamp": "2027-01-01T00:00:00Z", "deletionGracePeriodSeconds": seconds, "finalizers": finalizers,
            });
            of_deletion(&json!({"metadata": metadata}), None)
        };

        assert_eq!(of_deletion(&json!({"kind": "Status", "metadata": {}}), None), None);
        assert_eq!(marked(0, &[]), None);
        assert!(marked(30, &[]).is_some_and(|text| text.contains("stopped its containers")));
        assert!(marked(0, &["example.com/keep"]).is_some_and(|text| text.contains("example.com/keep")));
    }
}
