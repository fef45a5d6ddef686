//! Volume invariants of every scenario: a volume is bound to at most one PVC, and a pod is scheduled only to a node
//! that can reach its volumes.

use std::collections::BTreeMap;

use serde_json::Value;

const BOUND: &str = "pv.kubernetes.io/bind-completed";

/// The state needed to check the volume invariants.
#[derive(Debug, Default)]
pub(crate) struct VolumeInvariants {
    /// The volume that each claim is bound to, by key.
    claims: BTreeMap<String, String>,
    /// The hosts that reach a volume, of those that are not reached from everywhere.
    hosts: BTreeMap<String, Vec<String>>,
}

impl VolumeInvariants {
    /// Observes a change of a PVC or volume, and returns any violation.
    pub(crate) fn see(&mut self, key: &str, object: Option<&Value>) -> Option<String> {
        if let Some(name) = key.strip_prefix("/registry/persistentvolumes/") {
            self.hosts.remove(name);
            let terms = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values";
            let values = object.and_then(|volume| volume.pointer(terms)?.as_array());
            let hosts = values.map(|all| all.iter().filter_map(Value::as_str).map(str::to_owned).collect());
            self.hosts.extend(hosts.map(|hosts| (name.to_owned(), hosts)));
            return None;
        }
        let claim = key.strip_prefix("/registry/persistentvolumeclaims/")?;
        self.claims.remove(claim);
        // Before that, a user may name any volume.
        let bound = object.filter(|claim| claim["metadata"]["annotations"][BOUND].is_string())?;
        let volume = bound["spec"]["volumeName"].as_str()?;
        let other = self.claims.iter().find(|(_, known)| *known == volume).map(|(other, _)| other.clone());
        self.claims.insert(claim.to_owned(), volume.to_owned());
        other.map(|other| format!("{volume} is bound to {other} and to {claim}"))
    }

    /// Any violation by a pod that was just bound to a node.
    pub(crate) fn placed(&self, key: &str, spec: &Value, node: &str) -> Option<String> {
        let namespace = key.strip_prefix("/registry/pods/")?.split('/').next()?;
        let volumes = spec["volumes"].as_array()?.iter();
        let mut claims = volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());
        claims.find_map(|claim| match self.claims.get(&format!("{namespace}/{claim}")) {
            None => Some(format!("{key} came to {node} before {claim} was bound")),
            Some(volume) => {
                let hosts = self.hosts.get(volume).filter(|hosts| !hosts.iter().any(|host| host == node))?;
                Some(format!("{key} came to {node}, and its volume {volume} is on {hosts:?}"))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_goes_where_its_volume_is() {
        let mut invariants = VolumeInvariants::default();
        let values = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "values": ["n1"]}]});
        let volume = json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [values]}}}});
        assert_eq!(invariants.see("/registry/persistentvolumes/v", Some(&volume)), None);
        let pod = json!({"volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "c"}}]});
        assert!(
            invariants
                .placed("/registry/pods/default/p", &pod, "n1")
                .is_some_and(|reported| reported.contains("before c"))
        );
        let claim = json!({"metadata": {"annotations": {BOUND: "yes"}}, "spec": {"volumeName": "v"}});
        assert_eq!(invariants.see("/registry/persistentvolumeclaims/default/c", Some(&claim)), None);
        assert_eq!(invariants.placed("/registry/pods/default/p", &pod, "n1"), None);
        assert!(invariants.placed("/registry/pods/default/p", &pod, "n2").is_some());
        assert!(
            invariants.see("/registry/persistentvolumeclaims/default/d", Some(&claim)).is_some(),
            "two claims"
        );
    }
}
