//! The token audiences that a pod needs, according to its projected volumes and the CSI drivers of its volumes.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::types::Lookup;
use crate::types::references;

/// In-tree volume sources by field name, and the CSI drivers that they were migrated to.
const MIGRATED: [(&str, &str); 7] = [
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
];

/// The CSI driver of a pod's volume or of a PersistentVolume's spec; empty if it has none.
fn csi_driver(source: &Value) -> &str {
    match MIGRATED.iter().find(|(field, _)| !source[*field].is_null()) {
        Some((_, driver)) => driver,
        None => source.str_at("/csi/driver"),
    }
}

/// Whether a pod needs a token for this audience; an empty one is the API server. Missing objects need none.
pub async fn is_needed_by_pod(lookup: &dyn Lookup, pod: &Value, audience: &str) -> Result<bool, ApiError> {
    let volumes = pod.array_at("/spec/volumes");
    let is_projected = volumes
        .iter()
        .flat_map(|volume| volume["projected"].array_field("sources"))
        .filter_map(|source| source.get("serviceAccountToken"))
        .any(|token| token.str_field("audience") == audience);
    if is_projected {
        return Ok(true);
    }

    let mut drivers: Vec<String> = volumes.iter().map(|volume| csi_driver(volume).to_owned()).collect();
    for pvc_name in references::pvcs(pod) {
        let pvc = lookup.get("", "persistentvolumeclaims", meta::namespace(pod), &pvc_name).await?;
        let volume = pvc.as_deref().map(|pvc| pvc.str_at("/spec/volumeName")).unwrap_or_default();
        if let Some(volume) = lookup.get("", "persistentvolumes", "", volume).await? {
            drivers.push(csi_driver(references::spec(&volume)).to_owned());
        }
    }
    drivers.retain(|driver| !driver.is_empty());

    for driver in drivers {
        let driver = lookup.get("storage.k8s.io", "csidrivers", "", &driver).await?;
        let spec = driver.as_deref().map_or(&Value::Null, references::spec);
        if spec.array_field("tokenRequests").iter().any(|request| request.str_field("audience") == audience) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::testing::Objects;
    use super::*;

    #[tokio::test]
    async fn audiences_come_from_volumes_and_csi_drivers() {
        let volume = |name: &str, spec: Value| {
            let claim = json!({"metadata": {"name": name, "namespace": "x"}, "spec": {"volumeName": name}});
            let volume = json!({"metadata": {"name": name}, "spec": spec});
            [("", "persistentvolumeclaims", claim), ("", "persistentvolumes", volume)]
        };
        let driver = |name: &str, audience: &str| {
            let spec = json!({"tokenRequests": [{"audience": audience}]});
            ("storage.k8s.io", "csidrivers", json!({"metadata": {"name": name}, "spec": spec}))
        };
        let mut objects = vec![
            driver("inline.example", "inline"),
            driver("claimed.example", "claimed"),
            driver("own.example", "own"),
            driver("unused.example", "unused"),
            driver("file.csi.azure.com", "azure"),
        ];
        objects.extend(volume("claimed", json!({"csi": {"driver": "claimed.example"}})));
        objects.extend(volume("p-own", json!({"csi": {"driver": "own.example"}})));
        objects.extend(volume("old", json!({"azureFile": {"secretName": "s"}})));
        let lookup = Objects::of(&objects);
        let pod = json!({"metadata": {"name": "p", "namespace": "x"}, "spec": {"volumes": [
            {"name": "a", "projected": {"sources": [{"configMap": {"name": "c"}}, {"serviceAccountToken": {"audience": "vault"}}]}},
            {"name": "b", "csi": {"driver": "inline.example"}},
            {"name": "c", "persistentVolumeClaim": {"claimName": "claimed"}},
            {"name": "own", "ephemeral": {"volumeClaimTemplate": {}}},
            {"name": "d", "persistentVolumeClaim": {"claimName": "old"}},
            {"name": "e", "persistentVolumeClaim": {"claimName": "missing"}},
            {"name": "f", "csi": {"driver": "missing.example"}},
        ]}});
        for (audience, wanted) in [
            ("vault", true),
            ("inline", true),
            ("claimed", true),
            ("own", true),
            ("azure", true),
            ("unused", false),
            ("", false),
        ] {
            let found = is_needed_by_pod(&*lookup, &pod, audience).await.expect("looked up");
            assert_eq!(found, wanted, "{audience:?}");
        }
        let plain = json!({"spec": {"volumes": [{"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}});
        assert!(is_needed_by_pod(&*lookup, &plain, "").await.expect("looked up"), "the API server");
    }
}
