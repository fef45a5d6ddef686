//! Which controllers run (`--controllers`), by upstream's names.

/// Also runs whenever the node lifecycle controller does, unless it is disabled by name.
const TAINT_EVICTION: &str = "taint-eviction-controller";

/// Upstream's other controllers and their aliases, which can only be disabled.
const ABSENT: &str = "cloud-node-lifecycle cloud-node-lifecycle-controller node-route-controller route service service-lb-controller \
    kube-apiserver-serving-clustertrustbundle-publisher-controller persistentvolume-expander persistentvolume-expander-controller \
    selinux-warning-controller storage-version-gc storageversion-garbage-collector-controller ttl ttl-controller \
    validatingadmissionpolicy-status-controller";

/// Every controller's name and its older alias.
const KNOWN: [(&str, &str); 41] = [
    ("bootstrap-signer-controller", "bootstrapsigner"),
    ("certificatesigningrequest-approving-controller", "csrapproving"),
    ("certificatesigningrequest-cleaner-controller", "csrcleaner"),
    ("certificatesigningrequest-signing-controller", "csrsigning"),
    ("clusterrole-aggregation-controller", "clusterrole-aggregation"),
    ("cronjob-controller", "cronjob"),
    ("daemonset-controller", "daemonset"),
    ("deployment-controller", "deployment"),
    ("device-taint-eviction-controller", "device-taint-eviction-controller"),
    ("disruption-controller", "disruption"),
    ("endpoints-controller", "endpoint"),
    ("endpointslice-controller", "endpointslice"),
    ("endpointslice-mirroring-controller", "endpointslicemirroring"),
    ("ephemeral-volume-controller", "ephemeral-volume"),
    ("garbage-collector-controller", "garbagecollector"),
    ("horizontal-pod-autoscaler-controller", "horizontalpodautoscaling"),
    ("job-controller", "job"),
    ("legacy-serviceaccount-token-cleaner-controller", "legacy-service-account-token-cleaner"),
    ("namespace-controller", "namespace"),
    ("node-ipam-controller", "nodeipam"),
    ("node-lifecycle-controller", "nodelifecycle"),
    ("persistentvolume-attach-detach-controller", "attachdetach"),
    ("persistentvolume-binder-controller", "persistentvolume-binder"),
    ("persistentvolume-protection-controller", "pv-protection"),
    ("persistentvolumeclaim-protection-controller", "pvc-protection"),
    ("pod-garbage-collector-controller", "podgc"),
    ("podcertificaterequest-cleaner-controller", "podcertificaterequest-cleaner-controller"),
    ("replicaset-controller", "replicaset"),
    ("replicationcontroller-controller", "replicationcontroller"),
    ("resourceclaim-controller", "resource-claim-controller"),
    ("resourcequota-controller", "resourcequota"),
    ("root-ca-certificate-publisher-controller", "root-ca-cert-publisher"),
    ("service-cidr-controller", "service-cidr-controller"),
    ("serviceaccount-controller", "serviceaccount"),
    ("serviceaccount-token-controller", "serviceaccount-token"),
    ("statefulset-controller", "statefulset"),
    ("storage-version-migrator-controller", "storage-version-migrator-controller"),
    (TAINT_EVICTION, TAINT_EVICTION),
    ("token-cleaner-controller", "tokencleaner"),
    ("ttl-after-finished-controller", "ttl-after-finished"),
    ("volumeattributesclass-protection-controller", "vac-protection"),
];

/// The controllers whose service account, as upstream's cluster roles name it, differs from their own name.
const ACCOUNTS: [(&str, &str); 25] = [
    ("bootstrap-signer-controller", "bootstrap-signer"),
    ("certificatesigningrequest-approving-controller", "certificate-controller"),
    ("certificatesigningrequest-cleaner-controller", "certificate-controller"),
    ("certificatesigningrequest-signing-controller", "certificate-controller"),
    ("daemonset-controller", "daemon-set-controller"),
    ("endpoints-controller", "endpoint-controller"),
    ("endpointslice-mirroring-controller", "endpointslicemirroring-controller"),
    ("garbage-collector-controller", "generic-garbage-collector"),
    ("horizontal-pod-autoscaler-controller", "horizontal-pod-autoscaler"),
    ("legacy-serviceaccount-token-cleaner-controller", "legacy-service-account-token-cleaner"),
    ("node-ipam-controller", "node-controller"),
    ("node-lifecycle-controller", "node-controller"),
    ("persistentvolume-attach-detach-controller", "attachdetach-controller"),
    ("persistentvolume-binder-controller", "persistent-volume-binder"),
    ("persistentvolume-protection-controller", "pv-protection-controller"),
    ("persistentvolumeclaim-protection-controller", "pvc-protection-controller"),
    ("pod-garbage-collector-controller", "pod-garbage-collector"),
    ("podcertificaterequest-cleaner-controller", "podcertificaterequestcleaner"),
    ("replicationcontroller-controller", "replication-controller"),
    ("resourceclaim-controller", "resource-claim-controller"),
    ("root-ca-certificate-publisher-controller", "root-ca-cert-publisher"),
    ("service-cidr-controller", "service-cidrs-controller"),
    ("serviceaccount-controller", "service-account-controller"),
    (TAINT_EVICTION, "node-controller"),
    ("token-cleaner-controller", "token-cleaner"),
];

pub(crate) fn service_account_of(controller: &str) -> &str {
    ACCOUNTS.iter().find(|(name, _)| *name == controller).map_or(controller, |(_, account)| account)
}

/// The full name of a controller, from that name or its alias.
fn canonical_name(name: &str) -> Result<&'static str, UnknownController> {
    match KNOWN.iter().find(|(full, alias)| name == *full || name == *alias) {
        Some((full, _)) => Ok(full),
        None => Err(UnknownController(name.to_owned())),
    }
}

/// There is no such controller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not in the list of known controllers")]
pub struct UnknownController(pub String);

/// The controllers that run; all by default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection(Vec<String>);

impl Default for Selection {
    fn default() -> Self {
        Self(vec!["*".to_owned()])
    }
}

impl Selection {
    /// Parses the flag: `*` enables all, `name` one, and `-name` disables one. The first entry for a controller wins.
    pub fn new(entries: &[String]) -> Result<Self, UnknownController> {
        let mut canonical = Vec::new();
        for entry in entries {
            match entry.strip_prefix('-') {
                Some(name) if ABSENT.split(' ').any(|absent| absent == name) => {}
                Some(name) => canonical.push(format!("-{}", canonical_name(name)?)),
                None if entry == "*" => canonical.push(entry.clone()),
                None => canonical.push(canonical_name(entry)?.to_owned()),
            }
        }
        Ok(Self(canonical))
    }

    pub(crate) fn evicts_pods(&self) -> bool {
        let entry = self.0.iter().find(|entry| entry.trim_start_matches('-') == TAINT_EVICTION);
        entry.is_none_or(|entry| !entry.starts_with('-'))
    }

    /// Whether the controller with this full name runs.
    pub fn is_enabled(&self, name: &str) -> bool {
        match self.0.iter().find(|entry| entry.strip_prefix('-').unwrap_or(entry) == name) {
            Some(entry) => !entry.starts_with('-'),
            None => self.0.iter().any(|entry| entry == "*"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selection(entries: &str) -> Result<Selection, String> {
        let entries: Vec<String> = entries.split(',').map(str::to_owned).collect();
        Selection::new(&entries).map_err(|error| error.to_string())
    }

    #[test]
    fn stars_names_and_exceptions() {
        for (entries, deployment, namespace) in [
            ("*", true, true),
            ("*,-deployment-controller", false, true),
            ("-deployment,*", false, true),
            ("deployment-controller", true, false),
            ("deployment,-deployment", true, false),
            ("-namespace", false, false),
        ] {
            let selection = selection(entries).expect("known");
            assert_eq!(selection.is_enabled("deployment-controller"), deployment, "{entries}");
            assert_eq!(selection.is_enabled("namespace-controller"), namespace, "{entries}");
        }
        let error = selection("*,-weather").expect_err("there is none");
        assert_eq!(error, "\"weather\" is not in the list of known controllers");
        assert!(selection("").is_err());
    }
}
