//! Explains Services and Ingresses: their backends and external addresses.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Service;
use network_policy::pod::{DNS_NAME, DNS_NAMESPACE};
use pod_rules::status;
use serde_json::Value;
use small_code::CollectBTree;

use crate::explanation::{Cause, Diagnosis, Reference};
use crate::snapshot::{ClusterSnapshot, event_text};
use crate::workloads;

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
        let cause = Cause::new("no load balancer controller has assigned it an address");
        causes.push(match snapshot.latest_warning(service.metadata.uid.as_deref().unwrap_or_default(), |_| true) {
            Some(event) => cause.because(vec![Cause::new(event_text(event))]),
            None => cause.fix(
                "Enable servicelb or --load-balancer-pool on the server, or run your cloud's controller manager.",
            ),
        });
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
    let selected = |labels: &BTreeMap<String, String>| {
        selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    };
    let selected_pods: Vec<_> = snapshot
        .pods
        .iter()
        .filter(|pod| pod.metadata.labels.as_ref().is_some_and(selected))
        .cloned()
        .collect();
    if selected_pods.is_empty() {
        let cause = Cause::new(format!("no pod of the namespace has the labels {wanted}"));
        let because = workloads::without_pods(snapshot, selector);
        return if because.is_empty() {
            cause.fix("Make its selector match the labels of the pod template.")
        } else {
            cause.because(because)
        };
    }
    if selected_pods.iter().any(status::is_ready) {
        let ports: Vec<String> = spec
            .ports
            .iter()
            .flatten()
            .filter_map(|port| port.target_port.as_ref())
            .map(format_target_port)
            .collect();
        return Cause::new(format!("its ready pods do not have its target ports: {}", ports.join(", ")))
            .fix("Set targetPort to the name or number of a container port.");
    }
    Cause::new(format!("none of the pods with the labels {wanted} is ready"))
        .because(workloads::pod_problems(snapshot, &selected_pods))
}

fn format_target_port(port: &k8s_openapi::apimachinery::pkg::util::intstr::IntOrString) -> String {
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
    match port {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name.clone(),
    }
}

pub fn diagnose_ingress(snapshot: &ClusterSnapshot, ingress: &Value) -> Diagnosis {
    let mut causes = Vec::new();
    let class = ingress.pointer("/spec/ingressClassName").and_then(Value::as_str);
    let annotated = ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"].as_str();
    let addresses = ingress.pointer("/status/loadBalancer/ingress").and_then(Value::as_array);
    let has_address = addresses.is_some_and(|addresses| !addresses.is_empty());
    if !has_address {
        let missing = class.map(|class| Reference::existing("ingressclasses.networking.k8s.io", "", class));
        causes.push(match class.or(annotated) {
            Some(class) => {
                Cause::new(format!("no controller of IngressClass {class} has assigned it an address"))
                    .because(missing.into_iter().collect())
                    .fix("Install an ingress controller, or check that it is running.")
            }
            None => Cause::new("it has no IngressClass, and there is no default one")
                .fix("Set spec.ingressClassName (kubectl get ingressclass)."),
        });
    }
    for (name, ports) in ingress_backends(ingress) {
        let service = snapshot.services.iter().find(|service| service.metadata.name.as_deref() == Some(name));
        let mut found: Vec<Cause> =
            service.iter().flat_map(|service| missing_ports(service, &ports)).collect();
        match service.map(|service| diagnose(snapshot, service)) {
            None if snapshot.has_listed("services") => {
                found.push(
                    Cause::new("does not exist").fix("Create the Service, or change the Ingress backend."),
                );
            }
            Some((state, causes)) if !causes.is_empty() => found.push(Cause::new(state).because(causes)),
            _ => {}
        }
        causes.extend(found.into_iter().map(|cause| cause.about(format!("Service {name}"))));
    }
    let namespace = ingress["metadata"]["namespace"].str_or_empty();
    let secrets = ingress["spec"]["tls"].array_or_empty().iter().filter_map(|tls| tls["secretName"].as_str());
    causes.extend(secrets.map(|name| Reference::existing("secrets", namespace, name)));
    (if has_address { "has an address" } else { "has no address" }.to_owned(), causes)
}

/// The ports of Ingress backends that their Service lacks.
fn missing_ports(service: &Service, wanted: &[&Value]) -> Vec<Cause> {
    let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
    let Some(ports) = spec.and_then(|spec| spec.ports.as_ref()) else { return Vec::new() };
    let known: Vec<String> = ports.iter().map(|port| port.port.to_string()).collect();
    let names: BTreeSet<String> = wanted
        .iter()
        .filter_map(|port| {
            port["name"].as_str().map(str::to_owned).or_else(|| Some(port["number"].as_i64()?.to_string()))
        })
        .filter(|name| !known.contains(name) && !ports.iter().any(|port| port.name.as_ref() == Some(name)))
        .collect_btree();
    let fix = format!("Use one of its ports in the Ingress backend: {}", known.join(", "));
    names.iter().map(|name| Cause::new(format!("has no port {name}")).fix(&fix)).collect()
}

/// The Services that an Ingress names, with the ports that it uses.
fn ingress_backends(ingress: &Value) -> BTreeMap<&str, Vec<&Value>> {
    let rules = ingress.array_at("/spec/rules").iter();
    let paths = rules.flat_map(|rule| rule.array_at("/http/paths"));
    let backends =
        paths.filter_map(|path| path.get("backend")).chain(ingress.pointer("/spec/defaultBackend"));
    let mut services = BTreeMap::<&str, Vec<&Value>>::new();
    for service in backends.map(|backend| &backend["service"]) {
        if let Some(name) = service["name"].as_str() {
            services.entry(name).or_default().push(&service["port"]);
        }
    }
    services
}
