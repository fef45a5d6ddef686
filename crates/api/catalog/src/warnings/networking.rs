//! Warnings about Services, Endpoints, EndpointSlices, Ingresses, NetworkPolicies and the addresses in a status.

use api_machinery::meta;
use serde_json::Value;

use super::collector::{Warnings, visit};
use super::ip;

/// Follows upstream's `GetWarningsForService`.
pub(super) fn service(service: &Value, _: Option<&Value>) -> Vec<String> {
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";

    Warnings::collect(service, |root, warnings| {
        let spec = root.get("spec");
        if meta::annotation(service, HINTS).is_some() {
            warnings.add(format_args!(
                "annotation {HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"
            ));
        }
        visit(&spec, "clusterIPs.*", &mut |at| ip::address(at, warnings));

        let kind = spec.get("type").text();
        let is_headless = kind == "ClusterIP" && spec.get("clusterIP").text() == "None";
        if is_headless {
            for field in ["loadBalancerIP", "externalIPs"] {
                if !spec.get(field).is_empty() {
                    warnings.add(format_args!("spec.{field} is ignored for headless services"));
                }
            }
            if spec.get("sessionAffinity").text() != "None" {
                warnings.add("spec.SessionAffinity is ignored for headless services");
            }
        }

        visit(&spec, "externalIPs.*", &mut |at| ip::address(at, warnings));
        if !spec.get("externalIPs").is_empty() && !is_headless && kind != "ExternalName" {
            warnings.add("spec.externalIPs is deprecated and may no longer be implemented in some clusters");
        }
        ip::address(&spec.get("loadBalancerIP"), warnings);
        visit(&spec, "loadBalancerSourceRanges.*", &mut |at| ip::cidr(at, warnings));

        if kind == "ExternalName" && !spec.get("externalIPs").is_empty() {
            warnings.add(r#"spec.externalIPs is ignored when spec.type is "ExternalName""#);
        }
        if kind != "ExternalName" && !spec.get("externalName").is_empty() {
            warnings.add(r#"spec.externalName is ignored when spec.type is not "ExternalName""#);
        }
        if spec.get("trafficDistribution").text() == "PreferClose" {
            warnings.add(r#"spec.trafficDistribution: "PreferClose" is deprecated; use "PreferSameZone""#);
        }
    })
}

/// The status of a Service or an Ingress. Upstream's path ends at the entry, without `ip`.
pub(super) fn load_balancer_status(object: &Value) -> Vec<String> {
    let warnings = Warnings::collect(object, |root, warnings| {
        visit(root, "status.loadBalancer.ingress.*.ip", &mut |at| ip::address(at, warnings));
    });
    warnings.into_iter().map(|warning| warning.replacen("].ip: ", "]: ", 1)).collect()
}

pub(super) fn pod_status(pod: &Value) -> Vec<String> {
    Warnings::collect(pod, |root, warnings| {
        for path in ["status.podIPs.*.ip", "status.hostIPs.*.ip"] {
            visit(root, path, &mut |at| ip::address(at, warnings));
        }
    })
}

pub(super) fn endpoints(endpoints: &Value, _: Option<&Value>) -> Vec<String> {
    if meta::label(endpoints, "endpoints.kubernetes.io/managed-by") == Some("endpoint-controller") {
        return Vec::new();
    }

    Warnings::collect(endpoints, |root, warnings| {
        for subset in root.get("subsets").items() {
            for path in ["addresses.*.ip", "notReadyAddresses.*.ip"] {
                visit(&subset, path, &mut |at| ip::address(at, warnings));
            }
        }
    })
}

pub(super) fn endpoint_slice(new: &Value, old: Option<&Value>) -> Vec<String> {
    const CONTROLLERS: [&str; 2] =
        ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

    Warnings::collect(new, |root, warnings| {
        if old.is_none() && new["addressType"] == "FQDN" {
            warnings.add("spec.addressType: FQDN endpoints are deprecated");
        }

        let manager = meta::label(new, "endpointslice.kubernetes.io/managed-by").unwrap_or("");
        if !CONTROLLERS.contains(&manager) {
            visit(root, "endpoints.*.addresses.*", &mut |at| ip::address(at, warnings));
        }
    })
}

pub(super) fn ingress(new: &Value, old: Option<&Value>) -> Vec<String> {
    const CLASS: &str = "kubernetes.io/ingress.class";
    if old.is_some() || meta::annotation(new, CLASS).is_none() || !new["spec"]["ingressClassName"].is_null() {
        return Vec::new();
    }
    vec![format!("annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead")]
}

pub(super) fn network_policy(policy: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(policy, |root, warnings| {
        for path in ["spec.ingress.*.from.*.ipBlock", "spec.egress.*.to.*.ipBlock"] {
            visit(root, path, &mut |block| {
                ip::cidr(&block.get("cidr"), warnings);
                visit(block, "except.*", &mut |at| ip::cidr(at, warnings));
            });
        }
    })
}
