//! The ephemeral volume controller: creates the PVC of each generic ephemeral volume, named after pod and volume. The
//! pod owns it, so it is garbage-collected with the pod.
//!
//! Reads pods and PVCs, and writes PVCs and events. Triggered by pods with such volumes, and by the deletion of a PVC
//! that one needs.

use std::sync::Arc;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use pod_rules::partial::PartialPod;
use pod_rules::{status, volumes};

use crate::Informers;
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{api_errors, controller_ref};

const WORKERS: usize = 4;

struct Controller {
    client: kube::Client,
    pods: Informer<PartialPod>,
    claims: Informer<PersistentVolumeClaim>,
    events: Recorder,
}

/// Why a pod's PVCs could not be created.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("create PVC {claim}: {}", api_errors::message(.source))]
    Create { claim: String, source: kube::Error },
    /// A PVC with another owner has the name. Its deletion requeues the pod.
    #[error("{0}")]
    Foreign(String),
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    let keys = queue.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        if let Some(pod) = change.new
            && templates(pod).next().is_some()
        {
            keys.add(ObjectKey::of(&**pod));
        }
    });

    let by_claim = informers.pods.index(|pod| {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let ephemeral = volumes::pvcs_of(pod).into_iter().filter(|used| used.ephemeral);
        ephemeral.map(|used| ObjectKey::new(namespace, used.claim).to_string()).collect()
    });
    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        if let (Some(gone), None) = (change.old, change.new) {
            for pod in by_claim.get(&ObjectKey::of(&**gone).to_string()) {
                keys.add(ObjectKey::of(&*pod));
            }
        }
    });

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        pods: informers.pods.clone(),
        claims: informers.persistent_volume_claims.clone(),
        events: Recorder::new(context, "ephemeral_volume", None),
    });

    let caches: [&dyn Cache; 2] = [&informers.pods, &informers.persistent_volume_claims];
    let workers = Workers { name: "ephemeral-volume", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// The generic ephemeral volumes of a pod, with their PVC templates.
fn templates(pod: &PartialPod) -> impl Iterator<Item = (&str, &PersistentVolumeClaimTemplate)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        Some((volume.name.as_str(), volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?))
    })
}

/// The PVC for a volume of a pod.
fn new_pvc(
    pod: &PartialPod,
    volume: &str,
    template: &PersistentVolumeClaimTemplate,
) -> PersistentVolumeClaim {
    let from = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(volumes::ephemeral_name(pod.metadata.name.as_deref().unwrap_or_default(), volume)),
        namespace: pod.metadata.namespace.clone(),
        labels: from.labels,
        annotations: from.annotations,
        owner_references: Some(vec![controller_ref::owner_reference(pod)]),
        ..ObjectMeta::default()
    };
    PersistentVolumeClaim { metadata, spec: Some(template.spec.clone()), status: None }
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(pod) = self.pods.get(key) else { return Ok(Next::Done) };
        if status::is_deleting(&pod) {
            return Ok(Next::Done);
        }

        // One volume that fails does not hold up the others.
        let mut result = Ok(Next::Done);
        for (volume, template) in templates(&pod) {
            if let Err(error) = self.ensure_pvc(&pod, &new_pvc(&pod, volume, template)).await {
                let note = format!("ephemeral volume {volume}: {error}");
                self.events.event(&reference(&*pod), EventType::Warning, "FailedBinding", note);
                if let Error::Create { .. } = error {
                    result = Err(error);
                }
            }
        }
        result
    }

    async fn ensure_pvc(&self, pod: &PartialPod, wanted: &PersistentVolumeClaim) -> Result<(), Error> {
        let key = ObjectKey::of(wanted);
        if let Some(known) = self.claims.get(&key) {
            return volumes::check_ephemeral_owner(pod, &known).map_err(Error::Foreign);
        }

        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        let create_error = |source| Error::Create { claim: key.name.clone(), source };
        match api.create(&PostParams::default(), wanted).await {
            Ok(_) => Ok(()),
            Err(error) if api_errors::is_namespace_terminating(&error) => Ok(()),
            // Created by us and not yet observed, or by another client.
            Err(error) if api_errors::is_already_exists(&error) => {
                match api.get_opt(&key.name).await.map_err(create_error)? {
                    Some(known) => volumes::check_ephemeral_owner(pod, &known).map_err(Error::Foreign),
                    None => Err(create_error(error)),
                }
            }
            Err(error) => Err(create_error(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_claim_belongs_to_its_pod_and_to_no_namesake() {
        let pod = |uid: &str| -> PartialPod {
            let template =
                json!({"metadata": {"labels": {"a": "b"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
            serde_json::from_value(json!({
                "metadata": {"name": "p", "namespace": "n", "uid": uid},
                "spec": {"containers": [], "volumes": [
                    {"name": "v", "ephemeral": {"volumeClaimTemplate": template}}, {"name": "w", "emptyDir": {}}]},
            }))
            .expect("a pod")
        };
        let ours = pod("1");
        let claims: Vec<_> =
            templates(&ours).map(|(volume, template)| new_pvc(&ours, volume, template)).collect();
        let [claim] = claims.as_slice() else { panic!("{claims:?}") };
        assert_eq!(ObjectKey::of(claim), ObjectKey::new("n", "p-v"));
        assert_eq!(claim.metadata.labels.as_ref().expect("labels")["a"], "b");
        assert_eq!(volumes::check_ephemeral_owner(&ours, claim), Ok(()));
        let refused = volumes::check_ephemeral_owner(&pod("2"), claim).expect_err("another pod of that name");
        assert_eq!(refused, "PVC n/p-v was not created for pod n/p (pod is not owner)");
    }
}
