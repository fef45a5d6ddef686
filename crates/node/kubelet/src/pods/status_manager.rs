//! The status manager: patches the changed fields of a pod's status, guarded by its UID, one write at a time and with
//! retries. Conditions of other writers are preserved.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use api_client::Api;
use api_client::events::EventType;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Map, Value, json};

use crate::rules::lifecycle::{REJECTED, SYSCTL_FORBIDDEN};
use crate::rules::pod::{is_saved_copy, name, namespace, uid};
use crate::shared::api::{REQUEST_TIMEOUT, RequestError, delete_pod};
use crate::shared::events::EventRecorder;

/// The delay after the first failed write; it doubles with each further one.
const RETRY_INITIAL: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(10);

pub(crate) enum WriteResult {
    Written(Box<Pod>),
    /// There is no such pod any more.
    Gone,
    Failed(anyhow::Error),
}

struct WrittenStatus {
    status: PodStatus,
    /// That of the pod after the write.
    resource_version: Option<String>,
}

struct WriteInFlight {
    status: PodStatus,
    response: Pin<Box<dyn Future<Output = WriteResult> + Send>>,
}

/// Writes pod statuses to the API server, and deletes pods that have terminated.
#[derive(Clone)]
pub(crate) struct StatusManager {
    pub client: Client,
    pub events: EventRecorder,
}

#[derive(Default)]
pub(crate) struct PodStatusWriter {
    desired: Option<PodStatus>,
    written: Option<WrittenStatus>,
    in_flight: Option<WriteInFlight>,
    retry_at: Option<Timestamp>,
    failures: u32,
}

impl PodStatusWriter {
    /// Sets the desired status, and starts a write if one is needed and allowed.
    pub fn set_desired(
        &mut self,
        manager: &StatusManager,
        pod: &Arc<Pod>,
        status: PodStatus,
        now: Timestamp,
    ) {
        self.desired = Some(status);
        if self.in_flight.is_some() || self.retry_at.is_some_and(|time| time > now) {
            return;
        }
        self.retry_at = None;

        let Some(patch) = self.pending_patch(pod) else { return };
        let desired = self.desired.clone().unwrap_or_default();
        let manager = manager.clone();
        let pod = pod.clone();
        let response = Box::pin(async move { manager.write(&pod, &patch).await });
        self.in_flight = Some(WriteInFlight { status: desired, response });
    }

    /// The patch that would bring the API up to date, if it is not.
    pub fn pending_patch(&self, pod: &Pod) -> Option<Value> {
        let desired = self.desired.as_ref()?;
        // A static pod has no UID until its mirror pod exists.
        pod.metadata.uid.as_ref()?;

        // A value that the server normalizes would otherwise be written forever.
        let same_as_written = self.written.as_ref().is_some_and(|written| {
            written.status == *desired && written.resource_version == pod.metadata.resource_version
        });
        if same_as_written { None } else { status_patch(pod, desired) }
    }

    /// The patch to write before the pod is deleted. It takes over the write in flight and waits for it: that one could otherwise
    /// arrive last, or add a field that the patch does not know to remove.
    pub fn final_patch(&mut self, pod: &Pod) -> impl Future<Output = Option<Value>> + use<> {
        let from_known_status = self.pending_patch(pod);
        let in_flight = self.in_flight.take();
        let desired = self.desired.clone();

        async move {
            let Some(in_flight) = in_flight else { return from_known_status };
            match in_flight.response.await {
                WriteResult::Written(pod) => status_patch(&pod, &desired?),
                WriteResult::Gone | WriteResult::Failed(_) => from_known_status,
            }
        }
    }

    pub fn retry_at(&self) -> Option<Timestamp> {
        self.retry_at
    }

    pub fn retry_after(&mut self, now: Timestamp) {
        self.failures += 1;
        let delay = transport::retry::Backoff::new(RETRY_INITIAL, RETRY_MAX).delay(self.failures - 1);
        self.retry_at = Some(now + delay);
    }

    /// Waits for the write in progress; forever if there is none.
    pub async fn completed(&mut self) -> WriteResult {
        let Some(in_flight) = &mut self.in_flight else { return std::future::pending().await };
        // The future stays in `self`, so the write continues after the worker's `select!` has dropped this call.
        let response = in_flight.response.as_mut().await;

        let status = self.in_flight.take().map(|write| write.status).unwrap_or_default();
        if let WriteResult::Written(pod) = &response {
            self.written =
                Some(WrittenStatus { status, resource_version: pod.metadata.resource_version.clone() });
            self.failures = 0;
        }
        response
    }
}

impl StatusManager {
    async fn write(&self, pod: &Pod, patch: &Value) -> WriteResult {
        let api = Api::<Pod>::namespaced(self.client.clone(), namespace(pod));
        let parameters = PatchParams::default();
        let patch = Patch::Strategic(patch);
        let call = api.patch_status(name(pod), &parameters, &patch);

        match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(Ok(response)) => {
                self.record_failure_event(pod, &response);
                WriteResult::Written(Box::new(response))
            }
            // A UID conflict means that another pod has the name by now.
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409 | 422) => {
                let mut causes = status.details.iter().flat_map(|details| &details.causes);
                if status.code == 404 || causes.any(|cause| cause.field == "metadata.uid") {
                    WriteResult::Gone
                } else {
                    WriteResult::Failed(anyhow!("{}", status.message))
                }
            }
            Ok(Err(error)) => WriteResult::Failed(error.into()),
            Err(_) => WriteResult::Failed(RequestError::TimedOut.into()),
        }
    }

    /// Records an event when the status first reports an exceeded deadline or a forbidden sysctl.
    fn record_failure_event(&self, before: &Pod, after: &Pod) {
        let reason_of = |pod: &Pod| pod.status.as_ref().and_then(|status| status.reason.clone());
        let Some(reason) = reason_of(after) else { return };
        if reason_of(before).as_ref() == Some(&reason) {
            return;
        }

        let kind = match reason.as_str() {
            "DeadlineExceeded" => EventType::Normal,
            SYSCTL_FORBIDDEN => EventType::Warning,
            _ => return,
        };
        let message = after.status.as_ref().and_then(|status| status.message.as_deref()).unwrap_or_default();
        self.events.pod_event(after, kind, &reason, message.strip_prefix(REJECTED).unwrap_or(message));
    }

    /// Writes the pod's final status, if there is a `patch`, and deletes the pod.
    pub async fn delete(&self, pod: &Pod, patch: Option<Value>) -> anyhow::Result<()> {
        if let Some(patch) = patch
            && let WriteResult::Failed(error) = self.write(pod, &patch).await
        {
            return Err(error);
        }
        Ok(delete_pod(&self.client, pod, Some(uid(pod).to_owned())).await?)
    }
}

/// Lists that the API merges by a key, so that they are patched item by item.
const MERGE_KEYS: [(&str, &str); 3] = [("conditions", "type"), ("podIPs", "ip"), ("hostIPs", "ip")];

/// The strategic merge patch from the object's status to the wanted one; `None` when they are the same.
fn status_patch(pod: &Pod, desired: &PodStatus) -> Option<Value> {
    let object = |status: &PodStatus| match api_client::api::to_json_value(status) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let old = pod.status.as_ref().map(object).unwrap_or_default();
    let new = object(desired);

    let mut changes = Map::new();
    for (field, value) in &new {
        let before = old.get(field);
        if before == Some(value) {
            continue;
        }

        let change = match MERGE_KEYS.iter().find(|(list, _)| list == field) {
            Some((_, key)) => merged_list_patch(before, value, key),
            None => replacement_patch(before.unwrap_or(&Value::Null), value),
        };
        changes.insert(field.clone(), change);
    }
    for field in old.keys().filter(|field| !new.contains_key(*field)) {
        changes.insert(field.clone(), Value::Null);
    }
    if changes.is_empty() {
        return None;
    }

    // The UID keeps the patch from reaching a new pod of the same name.
    let mut patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": changes});
    if is_saved_copy(pod) {
        // This keeps it from reaching a server, whose pod has another status.
        patch["metadata"]["resourceVersion"] = "0".into();
    }
    Some(patch)
}

/// A patch merges maps, so the keys that `new` lacks must be deleted with null.
fn replacement_patch(old: &Value, new: &Value) -> Value {
    let mut patch = new.clone();
    if let (Value::Object(old), Value::Object(fields)) = (old, &mut patch) {
        for (key, before) in old {
            fields.insert(key.clone(), replacement_patch(before, &new[key]));
        }
    }
    patch
}

/// The patch of a merged list: new and changed items, and deletions. Removed fields must be null, or the API keeps
/// them.
fn merged_list_patch(old: Option<&Value>, new: &Value, key: &str) -> Value {
    let old = old.map(ValueExt::array_or_empty).unwrap_or_default();
    let new = new.array_or_empty();

    let mut patch = Vec::new();
    for item in new.iter().filter(|item| !old.contains(item)) {
        let mut fields = Map::new();
        if let Some(Value::Object(before)) = old.iter().find(|other| other.get(key) == item.get(key)) {
            let removed = before.keys().filter(|field| item.get(field).is_none());
            fields.extend(removed.map(|field| (field.clone(), Value::Null)));
        }
        fields.extend(item.as_object().cloned().unwrap_or_default());
        patch.push(Value::Object(fields));
    }

    for item in old {
        if !new.iter().any(|other| other.get(key) == item.get(key)) {
            patch.push(json!({"$patch": "delete", key: item.get(key)}));
        }
    }
    Value::Array(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: Value) -> PodStatus {
        serde_json::from_value(value).expect("a status")
    }

    #[tokio::test]
    async fn the_final_patch_removes_what_a_write_in_flight_adds() {
        let ready = |condition: Value| status(json!({"conditions": [condition]}));
        let metadata = serde_json::from_value(json!({"uid": "u"})).expect("metadata");
        let known =
            Pod { metadata, spec: None, status: Some(ready(json!({"type": "Ready", "status": "True"}))) };
        let stopping = ready(json!({"type": "Ready", "status": "False", "message": "unready"}));
        let written = Box::new(Pod { status: Some(stopping.clone()), ..known.clone() });
        let response = Box::pin(std::future::ready(WriteResult::Written(written)));
        let mut writer = PodStatusWriter {
            desired: Some(ready(json!({"type": "Ready", "status": "False"}))),
            in_flight: Some(WriteInFlight { status: stopping, response }),
            ..PodStatusWriter::default()
        };
        let patch = writer.final_patch(&known).await.expect("a patch");
        assert_eq!(
            patch["status"]["conditions"],
            json!([{"type": "Ready", "status": "False", "message": null}])
        );
    }

    #[test]
    fn only_what_changed_is_written() {
        let metadata = serde_json::from_value(json!({"name": "a", "uid": "u"})).expect("metadata");
        let old = status(json!({
            "phase": "Pending", "reason": "Old",
            "conditions": [
                {"type": "Ready", "status": "False", "reason": "NotYet"}, {"type": "Other", "status": "True"},
            ],
            "podIPs": [{"ip": "10.0.0.1"}], "podIP": "10.0.0.1", "startTime": "2026-01-01T00:00:00Z",
        }));
        let new = status(json!({
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": "True"}, {"type": "Other", "status": "True"}],
            "podIPs": [{"ip": "10.0.0.2"}], "podIP": "10.0.0.2", "startTime": "2026-01-01T00:00:00Z",
        }));
        let pod = Pod { metadata, spec: None, status: Some(old.clone()) };
        assert_eq!(status_patch(&pod, &old), None);
        assert_eq!(
            status_patch(&pod, &new),
            Some(json!({"metadata": {"uid": "u"}, "status": {
                "phase": "Running", "reason": null,
                "conditions": [{"type": "Ready", "status": "True", "reason": null}],
                "podIPs": [{"ip": "10.0.0.2"}, {"$patch": "delete", "ip": "10.0.0.1"}], "podIP": "10.0.0.2",
            }}))
        );
    }

    #[test]
    fn resources_that_the_status_no_longer_has_are_removed() {
        let old =
            status(json!({"resources": {"requests": {"cpu": "1", "memory": "1"}, "limits": {"cpu": "1"}}}));
        let new = status(json!({"resources": {"requests": {"cpu": "2"}}}));
        let patch = status_patch(&Pod { status: Some(old), ..Pod::default() }, &new).expect("a patch");
        assert_eq!(
            patch["status"]["resources"],
            json!({"requests": {"cpu": "2", "memory": null}, "limits": null})
        );
    }
}
