//! Explains Services and Ingresses: their backends and external addresses.

use k8s_openapi::api::core::v1::Service;
use network_policy::pod::{DNS_NAME, DNS_NAMESPACE};
use pod_rules::status;
use serde_json::Value;

use crate::explanation::{Cause, Diagnosis};
use crate::pods;
use crate::snapshot::ClusterSnapshot;

pub fn diagnose(snapshot: &ClusterSnapshot, service: &Service) -> Diagnosis {
    let name = service.metadata.name.as_deref().unwrap_or_default();
    let spec = service.spec.clone().unwrap_or_default();
    if spec.type_.as_deref() == Some("ExternalName") {
        return ("is an alias for an external name".to_owned(), Vec::new());
    }
    // Skiff's DNS Service has neither pods nor endpoints. That of CoreDNS has a selector.
    let is_dns = name == DNS_NAME && service.metadata.namespace.as_deref() == Some(DNS_NAMESPACE);
    if is_dns && spec.selector.is_none() {
        return ("is served by the DNS server of each node".to_owned(), Vec::new());
    }
    let slices = snapshot.slices.iter().filter(|slice| {
        let labels = slice.metadata.labels.as_ref();
        labels.and_then(|labels| labels.get("kubernetes.io/service-name")).is_some_and(|of| of == name)
    });
    let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = endpoints
        .filter(|endpoint| {
            endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false))
        })
        .count();
    let mut causes = Vec::new();
    if ready == 0 {
        causes.push(no_endpoints(snapshot, &spec));
    }
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    if spec.type_.as_deref() == Some("LoadBalancer") && balancer.is_none_or(Vec::is_empty) {
        causes.push(
            Cause::new("no load balancer controller has assigned it an address")
                .fix("Start the server with --load-balancer-pool, or run your cloud's controller manager."),
        );
    }
    (format!("has {ready} ready endpoints"), causes)
}

fn no_endpoints(snapshot: &ClusterSnapshot, spec: &k8s_openapi::api::core::v1::ServiceSpec) -> Cause {
    let Some(selector) = spec.selector.as_ref().filter(|selector| !selector.is_empty()) else {
        return Cause::new("it has no selector and no ready endpoints")
            .fix("Give it a selector, or create an EndpointSlice for it.");
    };
    let wanted: Vec<String> = selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let wanted = wanted.join(",");
    let selected = |labels: &std::collections::BTreeMap<String, String>| {
        selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    };
    let there: Vec<_> = snapshot
        .pods
        .iter()
        .filter(|pod| pod.metadata.labels.as_ref().is_some_and(selected))
        .cloned()
        .collect();
    if there.is_empty() {
        return Cause::new(format!("no pod of the namespace has the labels {wanted}"))
            .fix("Make its selector match the labels of the pod template.");
    }
    if there.iter().any(status::is_ready) {
        let ports: Vec<String> =
            spec.ports.iter().flatten().filter_map(|port| port.target_port.as_ref()).map(port).collect();
        return Cause::new(format!("its ready pods do not have its target ports: {}", ports.join(", ")))
            .fix("Set targetPort to the name or number of a container port.");
    }
    Cause::new(format!("none of the pods with the labels {wanted} is ready"))
        .because(pods::problems(snapshot, &there))
}

fn port(port: &k8s_openapi::apimachinery::pkg::util::intstr::IntOrString) -> String {
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
    match port {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name.clone(),
    }
}

pub fn ingress(snapshot: &ClusterSnapshot, ingress: &Value) -> Diagnosis {
    let mut causes = Vec::new();
    let class = ingress.pointer("/spec/ingressClassName").and_then(Value::as_str);
    let addresses = ingress.pointer("/status/loadBalancer/ingress").and_then(Value::as_array);
    let taken = addresses.is_some_and(|addresses| !addresses.is_empty());
    if !taken {
        causes.push(match class {
            Some(class) => {
                Cause::new(format!("no controller of IngressClass {class} has assigned it an address"))
                    .fix("Install an ingress controller, or check that it is running.")
            }
            None => Cause::new("it has no IngressClass, and there is no default one")
                .fix("Set spec.ingressClassName (kubectl get ingressclass)."),
        });
    }
    for name in backends(ingress) {
        let service = snapshot.services.iter().find(|service| service.metadata.name.as_deref() == Some(name));
        let cause = match service.map(|service| diagnose(snapshot, service)) {
            None => Cause::new("does not exist").fix("Create the Service, or change the Ingress backend."),
            Some((_, causes)) if causes.is_empty() => continue,
            Some((state, causes)) => Cause::new(state).because(causes),
        };
        causes.push(cause.about(format!("Service {name}")));
    }
    (if taken { "has an address" } else { "has no address" }.to_owned(), causes)
}

/// The Services that an Ingress names, each once.
fn backends(ingress: &Value) -> std::collections::BTreeSet<&str> {
    let rules = ingress.pointer("/spec/rules").and_then(Value::as_array).into_iter().flatten();
    let paths =
        rules.flat_map(|rule| rule.pointer("/http/paths").and_then(Value::as_array).into_iter().flatten());
    let backends =
        paths.filter_map(|path| path.get("backend")).chain(ingress.pointer("/spec/defaultBackend"));
    backends.filter_map(|backend| backend.pointer("/service/name")?.as_str()).collect()
}
