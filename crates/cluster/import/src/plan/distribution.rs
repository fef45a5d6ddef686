//! Recognizes the objects that belong to the old cluster's distribution, and not to its users.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::copy::Objects;

const COMPONENT: &str = "components that Skiff has built in";
const CREDENTIAL: &str = "credentials and settings of the old control plane";
const RECREATED: &str = "created again by the new cluster";
const TRAEFIK: &str = "k3s's Traefik, which --enable traefik replaces";
const PACKAGED_CRDS: &str = "k3s's chart of the Gateway API, whose CRDs are kept";

/// k3s marks what it applies with the kind and the name of the object that it came from.
const OWNER_KIND: &str = "objectset.rio.cattle.io/owner-gvk";
pub(super) const OWNER_NAME: &str = "objectset.rio.cattle.io/owner-name";
const SERVICE_LB_LABEL: &str = "svccontroller.k3s.cattle.io/svcname";

/// The files that k3s puts into its manifests directory. Those with RuntimeClasses and CRDs are not here: users' objects need them.
const K3S_MANIFESTS: [&str; 11] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "ccm",
    "coredns",
    "local-storage",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
    "rolebindings",
];

/// What the old cluster runs.
pub struct Distribution<'a> {
    pub objects: &'a Objects,
    pub has_packaged_traefik: bool,
    has_packaged_gateway_crds: bool,
    keeps_coredns: bool,
    /// Whether k3s's ServiceLB provides the LoadBalancer Services.
    pub has_service_lb: bool,
    /// Whether another program does, such as MetalLB.
    pub has_other_load_balancer: bool,
    /// Whether a Deployment handles HelmCharts, in place of the distribution.
    pub has_own_helm_controller: bool,
}

impl<'a> Distribution<'a> {
    pub fn detect(objects: &'a Objects, keeps_coredns: bool) -> Self {
        let has_service_lb =
            objects.list("daemonsets.apps").any(|set| meta::label(&set, SERVICE_LB_LABEL).is_some());
        let has_address = |service: Value| !service.array_at("/status/loadBalancer/ingress").is_empty();
        Distribution {
            objects,
            has_packaged_traefik: has_packaged_chart(objects, "traefik"),
            has_packaged_gateway_crds: has_packaged_chart(objects, "gateway-api-crd"),
            keeps_coredns,
            has_service_lb,
            has_other_load_balancer: !has_service_lb && objects.list("services").any(has_address),
            has_own_helm_controller: objects.contains(
                "leases.coordination.k8s.io",
                "kube-system",
                "helm-controller-lock",
            ),
        }
    }

    /// Why an object is not imported; `None` if it is.
    pub fn reason_to_leave_out(&self, object: &Value) -> Option<&'static str> {
        if is_k3s_state(object) {
            return Some(CREDENTIAL);
        }
        if holds_data(object) || (self.keeps_coredns && is_coredns(object)) {
            return None;
        }

        if self.has_packaged_traefik && is_replaced_traefik(object) {
            Some(TRAEFIK)
        } else if self.has_packaged_gateway_crds && described_release(object) == Some("gateway-api-crd") {
            Some(PACKAGED_CRDS)
        } else if self.is_k3s_component(object) || is_stock_component(object) {
            Some(COMPONENT)
        } else if is_credential(object) {
            Some(CREDENTIAL)
        } else if self.is_recreated(object) {
            Some(RECREATED)
        } else {
            None
        }
    }

    fn is_k3s_component(&self, object: &Value) -> bool {
        match meta::annotation(object, OWNER_KIND) {
            Some("k3s.cattle.io/v1, Kind=Addon") => {
                K3S_MANIFESTS.contains(&meta::annotation(object, OWNER_NAME).unwrap_or_default())
            }
            // The Job that installed a chart, with its binding to cluster-admin.
            Some("helm.cattle.io/v1, Kind=HelmChart") => !self.has_own_helm_controller,
            _ => {
                meta::label(object, SERVICE_LB_LABEL).is_some()
                    || identity(object) == ("ServiceAccount", "kube-system", "svclb")
            }
        }
    }

    fn is_recreated(&self, object: &Value) -> bool {
        match identity(object) {
            ("Service" | "Endpoints" | "EndpointSlice", "default", "kubernetes") => true,
            ("ServiceCIDR", _, "kubernetes") | ("ConfigMap", _, "kube-root-ca.crt") => true,
            ("Lease", "kube-node-lease" | "kube-system", _) => true,
            ("APIService", ..) => object["spec"]["service"].is_null(),
            // These have the addresses of the old pods.
            ("EndpointSlice", ..) => {
                meta::label(object, "endpointslice.kubernetes.io/managed-by")
                    == Some("endpointslice-controller.k8s.io")
            }
            ("Endpoints", namespace, name) => {
                let service = self.objects.get("services", namespace, name);
                service.is_some_and(|service| service["spec"]["selector"].is_object())
            }
            ("IPAddress", ..) if object["spec"]["parentRef"]["resource"] == "services" => {
                let parent = &object["spec"]["parentRef"];
                let service =
                    self.objects.get("services", parent.str_field("namespace"), parent.str_field("name"));
                service.is_none_or(|service| self.reason_to_leave_out(&service).is_some())
            }
            _ => false,
        }
    }
}

/// The kind of one of Kubernetes' own objects; empty for a custom resource, which may have the same.
pub fn built_in_kind(object: &Value) -> &str {
    let group = meta::api_version(object).split_once('/').map_or("", |(group, _)| group);
    if !group.contains('.') || group.ends_with(".k8s.io") { meta::kind(object) } else { "" }
}

fn identity(object: &Value) -> (&str, &str, &str) {
    (built_in_kind(object), meta::namespace(object), meta::name(object))
}

/// Whether users' data depends on the object, whoever created it.
pub fn holds_data(object: &Value) -> bool {
    matches!(
        built_in_kind(object),
        "CustomResourceDefinition"
            | "Namespace"
            | "PersistentVolume"
            | "PersistentVolumeClaim"
            | "StorageClass"
    )
}

/// k3s's own kinds, and the Plans that would install a new k3s on the nodes.
fn is_k3s_state(object: &Value) -> bool {
    let is_plan = meta::api_version(object).starts_with("upgrade.cattle.io/");
    meta::api_version(object).starts_with("k3s.cattle.io/")
        || (built_in_kind(object) == "CustomResourceDefinition" && object["spec"]["group"] == "k3s.cattle.io")
        || (is_plan && object.str_at("/spec/upgrade/image").contains("k3s-upgrade"))
}

/// Whether the chart is installed from an archive inside k3s's binary.
fn has_packaged_chart(objects: &Objects, name: &str) -> bool {
    let chart = objects.get("helmcharts.helm.cattle.io", "kube-system", name).unwrap_or_default();
    chart.str_at("/spec/chart").contains(&format!("%{{KUBERNETES_API}}%/static/charts/{name}"))
}

/// The release in `kube-system` that a HelmChart or one of Helm's records describes.
fn described_release(object: &Value) -> Option<&str> {
    if meta::namespace(object) != "kube-system" {
        None
    } else if meta::kind(object) == "HelmChart" {
        Some(meta::name(object))
    } else if object["type"] == "helm.sh/release.v1" {
        meta::label(object, "name")
    } else {
        None
    }
}

pub fn is_in_traefik_release(object: &Value) -> bool {
    meta::annotation(object, "meta.helm.sh/release-namespace") == Some("kube-system")
        && meta::annotation(object, "meta.helm.sh/release-name") == Some("traefik")
}

/// The rest of the release is kept, so that its Service keeps its addresses and node ports. A workload's selector cannot change.
fn is_replaced_traefik(object: &Value) -> bool {
    let is_workload = matches!(identity(object), ("Deployment" | "DaemonSet", "kube-system", "traefik"));
    is_workload || matches!(described_release(object), Some("traefik" | "traefik-crd"))
}

/// The Endpoints have the addresses of the old pods.
fn is_coredns(object: &Value) -> bool {
    let (kind, namespace, name) = identity(object);
    kind != "Endpoints"
        && matches!((namespace, name), ("kube-system", "coredns" | "kube-dns") | ("", "system:coredns"))
}

/// What kubeadm installs, and most other distributions under the same names.
fn is_stock_component(object: &Value) -> bool {
    // A user has installed it in place of the distribution's.
    if meta::annotation(object, "meta.helm.sh/release-name").is_some()
        || meta::annotation(object, OWNER_KIND).is_some()
    {
        return false;
    }
    match identity(object) {
        ("", ..) => false,
        ("Pod", ..) => meta::annotation(object, "kubernetes.io/config.mirror").is_some(),
        (_, "kube-system", "coredns" | "kube-dns" | "kube-proxy") | (_, "", "system:coredns") => true,
        (_, "" | "kube-system" | "kube-public", name) => name.starts_with("kubeadm:"),
        _ => false,
    }
}

/// Whether it would let the old cluster's certificates or tokens into the new one, or describes the old servers.
fn is_credential(object: &Value) -> bool {
    match identity(object) {
        ("CertificateSigningRequest" | "PodCertificateRequest", ..) => true,
        ("ConfigMap", "kube-public", "cluster-info") => true,
        ("ConfigMap", "kube-system", name) => matches!(
            name,
            "cluster-dns"
                | "extension-apiserver-authentication"
                | "k3s-etcd-snapshots"
                | "kubeadm-config"
                | "kubelet-config"
                | "skiff-cluster-settings"
        ),
        ("Secret", "kube-system", name) => {
            object["type"] == "bootstrap.kubernetes.io/token"
                || name.contains(".node-password.")
                || matches!(name, "k3s-serving" | "kubeadm-certs" | "rke2-serving")
        }
        _ => false,
    }
}
