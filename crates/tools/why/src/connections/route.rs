//! The path of a connection from a pod: DNS, the Service, its port, its pods, policies on both sides, and the socket.

use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::connections::addresses::Address;
use crate::connections::policy_path::{self, Peer};
use crate::connections::service_ports::{self, has_selector, is_headless};
use crate::connections::sockets::{self, Port};
use crate::explanation::advice::{Name, advice};
use crate::explanation::remedy::Effect;
use crate::explanation::similar;
use crate::explanation::{Cause, Reference};
use crate::general::changes;
use crate::general::sources::SERVICE;
use crate::general::subject::PodSubject;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::text::Text;

/// Stands for any address on the internet when policies are evaluated. Nothing is sent to it.
const PUBLIC_ADDRESS: [u8; 4] = [203, 0, 113, 1];

/// What was found along the way.
#[derive(Default)]
pub struct Route {
    /// The steps that work.
    pub steps: Vec<Text>,
    pub obstacles: Vec<Cause>,
    /// Whether it was followed to a listening socket.
    pub is_complete: bool,
    /// Whether the target exists, or something that the name was probably meant for.
    pub is_target_known: bool,
    /// The namespace and name of the Service on the way.
    pub service: Option<(String, String)>,
    /// The nodes of the pods on the way.
    pub nodes: Vec<String>,
}

/// A name in the cluster's DNS.
struct ServiceName<'a> {
    /// The hostname of one pod of a headless Service.
    pod: Option<&'a str>,
    service: &'a str,
    namespace: &'a str,
}

/// The Services of a namespace.
pub fn services_in(snapshot: &ClusterSnapshot, namespace: &str) -> Option<Arc<Value>> {
    if !names::is_dns1123_label(namespace).is_empty() {
        return None;
    }
    snapshot.evidence.get(Request::list(SERVICE.resource, namespace))
}

fn find_service(list: &Value, is_wanted: &dyn Fn(&Value) -> bool) -> Option<Value> {
    let mut service = list.array_field("items").iter().find(|service| is_wanted(service))?.clone();
    service["kind"] = "Service".into();
    Some(service)
}

/// Reads a host as the pod's search domains would. `None` if it is not in the cluster.
fn parse_name<'a>(client: &'a PodSubject<'_>, host: &'a str) -> Option<ServiceName<'a>> {
    let snapshot = client.snapshot;
    let labels: Vec<&str> = host.trim_end_matches('.').split('.').collect();
    let has_service = |namespace, name| {
        services_in(snapshot, namespace).is_some_and(|list| similar::item_names(&list).contains(&name))
    };

    let (pod, service, namespace) = match labels[..] {
        [service] => (None, service, client.namespace()),
        [service, namespace, "svc", ..] => (None, service, namespace),
        [pod, service, namespace, "svc", ..] => (Some(pod), service, namespace),
        [service, namespace] if has_service(namespace, service) => (None, service, namespace),
        [pod, service] if has_service(client.namespace(), service) || has_subdomain(snapshot, service) => {
            (Some(pod), service, client.namespace())
        }
        [service, namespace] if namespace == client.namespace() || namespace_exists(snapshot, namespace) => {
            (None, service, namespace)
        }
        [pod, service, namespace] if has_service(namespace, service) => (Some(pod), service, namespace),
        _ => return None,
    };
    Some(ServiceName { pod, service, namespace })
}

fn namespace_exists(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let Some(request) = Request::get("v1/namespaces", "", name) else { return false };
    snapshot.evidence.get(request).is_some_and(|found| !found.is_null())
}

fn is_workload_or_pod(snapshot: &ClusterSnapshot, namespace: &str, name: &str) -> bool {
    let mut workloads = snapshot.workloads.iter().map(|workload| &workload["metadata"]);
    let mut pods = snapshot.pods.iter().map(|pod| &pod.metadata);
    workloads.any(|metadata| metadata["name"] == name && metadata["namespace"] == namespace)
        || pods.any(|metadata| {
            metadata.name.as_deref() == Some(name) && metadata.namespace.as_deref() == Some(namespace)
        })
}

fn has_subdomain(snapshot: &ClusterSnapshot, name: &str) -> bool {
    snapshot
        .pods
        .iter()
        .any(|pod| pod.spec.as_ref().is_some_and(|spec| spec.subdomain.as_deref() == Some(name)))
}

impl Route {
    /// Follows a connection to a name or an IP address.
    pub fn to_address(client: &PodSubject<'_>, address: &Address) -> Route {
        let mut route = Route::default();
        let mut aliases = client.spec().array_field("hostAliases").iter();
        let alias =
            aliases.find(|alias| alias.array_field("hostnames").contains(&address.host.as_str().into()));

        match alias.map_or(address.host.as_str(), |alias| alias.str_field("ip")) {
            "localhost" | "127.0.0.1" | "::1" | "0.0.0.0" => route.follow_loopback(client, address.port),
            host => match host.parse() {
                Ok(ip) => route.follow_ip(client, ip, address.port),
                Err(_) => route.follow_name(client, address),
            },
        }

        // An alias wins over DNS, which is easily forgotten.
        let services = services_in(client.snapshot, client.namespace()).unwrap_or_default();
        if let Some(alias) = alias
            && !route.is_complete
            && similar::item_names(&services).contains(&address.host.as_str())
        {
            let cause = text!(
                "the pod's hostAliases resolve {} to {}, which hides the Service of that name",
                address.host,
                alias.str_field("ip")
            );
            route.obstacles = vec![Cause::new(cause).fix("Remove that entry of hostAliases.")];
        }
        route
    }

    fn follow_loopback(&mut self, client: &PodSubject<'_>, port: Option<u16>) {
        let Some(port) = port.map(Port::tcp) else { return };
        let sockets = sockets::listening(client);
        self.is_complete = sockets.iter().flatten().any(|(_, listened)| *listened == port);
        if self.is_complete
            || client.spec()["hostNetwork"] == true
            || sockets::declared(client).iter().any(|(_, own)| *own == port)
        {
            return;
        }

        let cause =
            Cause::new(text!("localhost is the pod itself, and nothing in it listens on port {}", port));
        let cause = Cause { is_guess: sockets.is_none(), ..cause };

        let services = services_in(client.snapshot, client.namespace()).unwrap_or_default();
        let has_port = |service: &Value| {
            service
                .array_at("/spec/ports")
                .iter()
                .any(|own| own["port"] == port.number || own["targetPort"] == port.number)
        };
        let open: Vec<String> = sockets
            .iter()
            .flatten()
            .filter(|(_, own)| own.protocol == "TCP")
            .map(|(_, own)| own.to_string())
            .collect();

        let intended = find_service(&services, &has_port);
        self.is_target_known = intended.is_some();
        self.obstacles.push(match intended {
            Some(service) => cause.fix(advice!(
                "Connect to the Service {}, which has that port.",
                Name::new(service.str_at("/metadata/name"))
            )),
            None if open.is_empty() => cause.fix("To reach another pod, connect to the name of its Service."),
            None => cause.fix(advice!(
                "Connect to one of the pod's ports ({}), or to the name of a Service.",
                Name::list(&open)
            )),
        });
    }

    fn follow_ip(&mut self, client: &PodSubject<'_>, ip: IpAddr, port: Option<u16>) {
        let snapshot = client.snapshot;
        let text = ip.to_string();
        for namespace in [client.namespace(), ""] {
            let services = Request::list(SERVICE.resource, namespace)
                .with("fieldSelector", &format!("spec.clusterIP={text}"));
            if let Some(list) = snapshot.evidence.get(services)
                && let Some(service) = find_service(&list, &|found| found["spec"]["clusterIP"] == text)
            {
                return self.follow_service(client, &service, port);
            }

            let pods = Request::list("v1/pods", namespace)
                .with("fieldSelector", &format!("status.podIP={text},status.phase=Running"));
            let pods = snapshot.evidence.get(pods).unwrap_or_default();
            if let Some(pod) = pods.array_field("items").iter().find(|pod| pod["spec"]["hostNetwork"] != true)
            {
                let pod = PodSubject { snapshot, object: pod.clone() };
                return self.follow_pod(client, &pod, port.map(Port::tcp));
            }
        }
        self.follow_outside(client, ip, port);
    }

    fn follow_outside(&mut self, client: &PodSubject<'_>, ip: IpAddr, port: Option<u16>) {
        self.steps.push(
            "the target is no Service or pod that you may read, so only the client's side is checked".into(),
        );
        if let Some(from) = Peer::of(client)
            && let Some(port) = port
        {
            let to = Peer::outside(ip);
            self.obstacles.extend(policy_path::blocks(client.snapshot, &from, &to, &Port::tcp(port)));
        }
    }

    fn follow_name(&mut self, client: &PodSubject<'_>, address: &Address) {
        let snapshot = client.snapshot;
        let uses_cluster_dns = !matches!(client.spec().str_field("dnsPolicy"), "Default" | "None");
        if uses_cluster_dns && let Some(from) = Peer::of(client) {
            self.obstacles.extend(policy_path::blocks_dns(snapshot, &from));
        }

        let host = &address.host;
        let Some(name) = parse_name(client, host) else { return self.follow_public_name(client, address) };
        let Some(services) = services_in(snapshot, name.namespace) else { return };
        let Some(service) = find_service(&services, &|service| service["metadata"]["name"] == name.service)
        else {
            return self.explain_missing_service(snapshot, &name, &services);
        };

        self.is_target_known = true;
        self.obstacles.extend(wrong_dns_policy(client));
        if self.obstacles.is_empty() {
            self.steps.push(text!(
                "the name {} resolves to Service {}/{}",
                host,
                name.namespace,
                name.service
            ));
        }

        if let Some(hostname) = name.pod {
            let pod_name =
                pod_with_hostname(snapshot, name.namespace, hostname, name.service).unwrap_or(hostname);
            let Some(request) = Request::get("v1/pods", name.namespace, pod_name) else { return };
            let Some(pod) = snapshot.evidence.get(request) else { return };
            let pod = PodSubject { snapshot, object: (*pod).clone() };
            return match missing_pod_record(&pod, hostname, &service) {
                Some(cause) => self.obstacles.push(cause),
                None => self.follow_pod(client, &pod, address.port.map(Port::tcp)),
            };
        }
        self.follow_service(client, &service, address.port);
    }

    fn follow_public_name(&mut self, client: &PodSubject<'_>, address: &Address) {
        let host = &address.host;
        let (first, rest) = host.split_once('.').unwrap_or_default();
        let namespaces = SERVICE.namespaces_with(client.snapshot, first);
        let intended = namespaces.iter().find(|namespace| {
            rest.starts_with(&format!("{namespace}.")) || similar::is_similar(namespace, rest)
        });
        if host.ends_with("cluster.local") || (intended.is_some() && !rest.contains('.')) {
            let namespace = intended.map_or(client.namespace(), String::as_str);
            // The host may come from a log, so the advice has its first label only if a Service has that name.
            let service = Name::new(if namespaces.is_empty() { "NAME" } else { first });
            let cause = Cause::new(text!("the name {} is not in the cluster's DNS", host));
            self.is_target_known = true;
            return self.obstacles.push(cause.fix(advice!(
                "A Service's full name is {}.{}.svc.cluster.local.",
                service,
                Name::new(namespace)
            )));
        }

        // The real address is not known, and a rule may name just that.
        let known = self.obstacles.len();
        self.follow_outside(client, PUBLIC_ADDRESS.into(), address.port);
        for obstacle in &mut self.obstacles[known..] {
            obstacle.because.pop();
            obstacle.is_guess = true;
            obstacle.command = None;
        }
    }

    fn explain_missing_service(
        &mut self,
        snapshot: &ClusterSnapshot,
        name: &ServiceName<'_>,
        services: &Value,
    ) {
        let ServiceName { service, namespace, .. } = *name;
        let existing = similar::item_names(services);
        let deletion = changes::last_change(snapshot, SERVICE.resource, namespace, service)
            .map(|change| change.offer_undo("To undo that"));
        let elsewhere = SERVICE.namespaces_with(snapshot, service);
        let is_workload = is_workload_or_pod(snapshot, namespace, service);

        let fix = match (similar::closest(service, &existing), elsewhere.as_slice()) {
            _ if deletion.is_some() => None,
            (Some(similar), _) => {
                Some(advice!("The Service {} was probably meant: use that name.", Name::new(similar)))
            }
            (None, _) if is_workload => Some(advice!(
                "Pods and workloads have no DNS name of their own. Use or create a Service for {}.",
                Name::new(service)
            )),
            (None, [only]) => Some(advice!(
                "It is in namespace {}: connect to {}.{}.",
                Name::new(only),
                Name::new(service),
                Name::new(only)
            )),
            (None, [_, ..]) => Some(advice!(
                "If it is the one in namespace {}, connect to {}.NAMESPACE.",
                Name::list(&elsewhere),
                Name::new(service)
            )),
            (None, []) => None,
        };
        self.is_target_known = deletion.is_some() || (fix.is_some() && elsewhere.len() < 2);

        let cause = Cause::new(text!("Service {} does not exist in namespace {}", service, namespace))
            .listing(text!("its Services are: {}", similar::list(&existing)));
        let fix = fix.unwrap_or_else(|| "Create the Service, or correct the name.".into());
        self.obstacles.push(cause.because(Vec::from_iter(deletion)).fix(fix));
    }

    /// Follows one port of a Service, or all.
    pub fn follow_service(&mut self, client: &PodSubject<'_>, service: &Value, port: Option<u16>) {
        let namespace = service.str_at("/metadata/namespace");
        let name = service.str_at("/metadata/name");
        let label = text!("Service {}/{}", namespace, name);
        self.is_target_known = true;
        self.service = Some((namespace.to_owned(), name.to_owned()));

        let ports = service.array_at("/spec/ports");
        let indexes: Vec<usize> =
            (0..ports.len()).filter(|index| port.is_none_or(|port| ports[*index]["port"] == port)).collect();
        if let Some(port) = port
            && indexes.is_empty()
            && !is_headless(service)
            && service["spec"]["type"] != "ExternalName"
        {
            let change = changes::last_change(client.snapshot, SERVICE.resource, namespace, name)
                .filter(|change| {
                    change.before().array_at("/spec/ports").iter().any(|old| old["port"] == port)
                })
                .map(|change| change.offer_undo("Unless other clients need the new ports, undo that."));
            self.obstacles.push(missing_port(service, port).because(Vec::from_iter(change)).about(label));
            return;
        }

        let own_problems = Reference::object("services", namespace, name);
        if !has_selector(service) {
            self.obstacles.push(own_problems);
            return self.follow_endpoint(client, service);
        }
        let Some(pods) = service_ports::sample_pods(client.snapshot, namespace, &service["spec"]["selector"])
        else {
            return;
        };
        let Some(first) = pods.first() else { return self.obstacles.push(own_problems) };

        if is_headless(service) {
            let entry = indexes.first().map(|index| &ports[*index]);
            let published = entry.and_then(|entry| Port::of(entry, "port"));
            self.follow_pod(client, first, published.or(port.map(Port::tcp)));

            if !self.obstacles.is_empty() && entry.is_some_and(|entry| entry["port"] != entry["targetPort"]) {
                let cause = Cause::new(
                    "is headless, so clients connect to its pods directly, and port is not translated to targetPort",
                );
                self.obstacles.push(cause.about(label).fix("Connect to the pod's own port."));
            }
            return;
        }

        self.obstacles.extend(lacks_local_endpoint(client, service).map(|cause| cause.about(label.clone())));
        for index in indexes.into_iter().take(MAX_PARTS).take_while(|_| client.snapshot.has_time()) {
            match service_ports::check(service, index, &pods) {
                Some(cause) if port.is_some() || cause.is_problem() => {
                    self.obstacles.push(cause.required().about(label.clone()))
                }
                Some(cause) => self.obstacles.push(cause.note().about(label.clone())),
                None => self.follow_target_port(client, &ports[index], &pods),
            }
        }
        self.obstacles.dedup();
    }

    fn follow_target_port(&mut self, client: &PodSubject<'_>, port: &Value, pods: &[PodSubject<'_>]) {
        for pod in pods {
            let Some(target) = service_ports::target_of(port, pod) else { continue };
            self.steps.push(text!(
                "its port {} leads to port {} of the ready Pod {}",
                port["port"],
                target,
                pod.name()
            ));
            self.follow_pod(client, pod, Some(target));
        }
    }

    /// Follows a Service without a selector, such as that of the API server, to its first endpoint.
    fn follow_endpoint(&mut self, client: &PodSubject<'_>, service: &Value) {
        let request =
            Request::endpoint_slices(service.str_at("/metadata/namespace"), service.str_at("/metadata/name"));
        let slices = client.snapshot.evidence.get(request).unwrap_or_default();

        if let Ok(ip) = slices.str_at("/items/0/endpoints/0/addresses/0").parse() {
            let port = Port::of(&slices["items"][0]["ports"][0], "port");
            self.follow_outside(client, ip, port.map(|port| port.number));
        }
    }

    /// Follows a connection to a pod's own address. The port defaults to the first that it declares or listens on.
    pub fn follow_pod(&mut self, client: &PodSubject<'_>, pod: &PodSubject<'_>, port: Option<Port>) {
        self.is_target_known = true;
        self.nodes.extend(pod.spec()["nodeName"].as_str().map(str::to_owned));
        let listening = sockets::listening(pod);
        let Some(port) = port.or_else(|| default_port(pod, listening.as_deref())) else { return };

        if let Some((from, to)) = Peer::of(client).zip(Peer::of(pod)) {
            let blocks = policy_path::blocks(client.snapshot, &from, &to, &port);
            if blocks.is_empty() {
                self.steps.push(text!("no NetworkPolicy blocks port {}", port));
            }
            self.obstacles.extend(blocks);
        }

        match sockets::check(pod, &port) {
            Some(closed) if closed.is_silent && pod.is_starting() => {
                self.obstacles.push(closed.cause.note().about(text!("Pod {}", pod.name())))
            }
            Some(closed) => self.obstacles.push(closed.cause.about(text!("Pod {}", pod.name()))),
            None if listening.is_some() => {
                self.is_complete = true;
                self.steps.push(text!("Pod {} listens on port {}", pod.name(), port));
            }
            None => {
                self.steps.push(text!("it is not known whether Pod {} listens on port {}", pod.name(), port))
            }
        }
    }
}

fn default_port(pod: &PodSubject<'_>, listening: Option<&[(IpAddr, Port)]>) -> Option<Port> {
    if let Some((_, declared)) = sockets::declared(pod).first() {
        return Some(declared.clone());
    }
    let (_, listened) = listening?.first()?;
    Some(listened.clone())
}

/// The cause for a port that a Service lacks.
pub fn missing_port(service: &Value, wanted: u16) -> Cause {
    let ports = service.array_at("/spec/ports");
    let numbers: Vec<String> = ports.iter().map(|port| port["port"].to_string()).collect();
    let cause = Cause::new(text!("has no port {}", wanted))
        .listing(text!("its ports are: {}", similar::list(&numbers)));

    for field in ["targetPort", "nodePort"] {
        if let Some(port) = ports.iter().find(|port| port[field] == wanted) {
            return cause.fix(advice!(
                "Connect to port {}: {} is its {}.",
                port["port"].as_i64().unwrap_or(0),
                wanted,
                Name::new(field)
            ));
        }
    }
    cause.fix("Connect to one of its ports, or add this one.")
}

fn wrong_dns_policy(client: &PodSubject<'_>) -> Option<Cause> {
    let spec = client.spec();
    let is_on_host = spec["hostNetwork"] == true;
    let cause = match spec.str_field("dnsPolicy") {
        "Default" => {
            Cause::new("its dnsPolicy is Default, so it uses the node's DNS servers, which know no Services")
        }
        "ClusterFirst" if is_on_host => Cause::new(
            "with hostNetwork and dnsPolicy ClusterFirst it uses the node's DNS servers, which know no Services",
        ),
        "None" if !spec["dnsConfig"]["searches"].to_string().contains("svc.") => {
            let servers = &spec["dnsConfig"]["nameservers"];
            Cause::new(text!(
                "its dnsPolicy is None, and its dnsConfig, with the nameservers {}, does not find Services",
                servers
            ))
            .guess()
        }
        _ => return None,
    };

    let policy = if is_on_host { "ClusterFirstWithHostNet" } else { "ClusterFirst" };
    let effect = if cause.is_guess { Effect::MayFix } else { Effect::Fixes };
    Some(client.with_patch(
        cause.fix(advice!("Set dnsPolicy to {}.", Name::new(policy))),
        effect,
        &json!({"dnsPolicy": policy}),
    ))
}

/// The name of the pod that has set this hostname and subdomain, if the snapshot has it.
fn pod_with_hostname<'a>(
    snapshot: &'a ClusterSnapshot,
    namespace: &str,
    hostname: &str,
    subdomain: &str,
) -> Option<&'a str> {
    let pod = snapshot.pods.iter().find(|pod| {
        pod.metadata.namespace.as_deref() == Some(namespace)
            && pod_rules::status::is_active(*pod)
            && pod.spec.as_ref().is_some_and(|spec| {
                spec.hostname.as_deref() == Some(hostname) && spec.subdomain.as_deref() == Some(subdomain)
            })
    });
    pod?.metadata.name.as_deref()
}

/// Why `HOSTNAME.SERVICE` does not resolve to the pod of that name.
fn missing_pod_record(pod: &PodSubject<'_>, hostname: &str, service: &Value) -> Option<Cause> {
    let name = service.str_at("/metadata/name");
    let cause = if pod.object.is_null() {
        // In another namespace, a pod with another name may have set this hostname.
        Cause::new(text!("there is no pod {}", hostname)).guess()
    } else if pod.spec()["subdomain"] != name {
        Cause::new(text!(
            "Pod {} has no DNS name below Service {}: its subdomain is {}",
            hostname,
            name,
            pod.spec()["subdomain"]
        ))
        .fix(advice!(
            "Set the serviceName of its StatefulSet, or the pod's subdomain, to {}.",
            Name::new(name)
        ))
    } else if !similar::has_labels(pod.labels(), &service["spec"]["selector"]) {
        Cause::new(text!("the selector of Service {} does not match Pod {}", name, hostname))
    } else if !pod.is_ready() && service["spec"]["publishNotReadyAddresses"] != true {
        Cause::new(text!("Pod {} gets its DNS name only when it is ready", hostname)).fix(advice!(
            "If pods must find each other first, set publishNotReadyAddresses in Service {}.",
            Name::new(name)
        ))
    } else {
        return None;
    };
    Some(cause)
}

fn lacks_local_endpoint(client: &PodSubject<'_>, service: &Value) -> Option<Cause> {
    if service["spec"]["internalTrafficPolicy"] != "Local" {
        return None;
    }

    let node = client.spec()["nodeName"].as_str()?;
    let request = Request::list("v1/pods", service.str_at("/metadata/namespace"))
        .with("labelSelector", &similar::format_labels(&service["spec"]["selector"]));
    let pods = client.snapshot.evidence.get(request)?;
    if pods.array_field("items").iter().any(|pod| pod["spec"]["nodeName"] == node) {
        return None;
    }

    let cause =
        Cause::new(text!("has internalTrafficPolicy Local, and no pod on the client's node {}", node));
    Some(cause.fix("Set the policy to Cluster, or run a pod on every node."))
}
