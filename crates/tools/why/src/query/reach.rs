//! `skiff why SOURCE --to TARGET`: whether one can connect to the other, and what is in the way.

use std::collections::BTreeSet;

use api_machinery::value_ext::ValueExt;
use kube::Client;
use pod_rules::{labels, node_problems, status};
use serde_json::Value;
use small_code::CollectBTree;

use crate::connections::addresses::Address;
use crate::connections::route::Route;
use crate::connections::sockets::{self, Port};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::{Cause, Explanation, Reference};
use crate::general::subject::PodSubject;
use crate::pods::nodes;
use crate::query::follow::Follower;
use crate::query::last_known::LastKnownReader;
use crate::query::{ObjectQuery, read_object};
use crate::query::{cluster, reader};
use crate::rules::{self, pruning, refusals};
use crate::services::{gateways, ingresses, tls};
use crate::snapshot::evidence::Request;
use crate::snapshot::metering::{MAX_COMMAND_BYTES, metered};
use crate::snapshot::node_state;
use crate::snapshot::requests::Error;
use crate::snapshot::unseen::Unseen;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, decode_as, node_named};
use crate::text::Text;

const FOREIGN_POLICIES: [(&str, &str); 4] = [
    ("Cilium", "cilium.io/v2/ciliumnetworkpolicies"),
    ("Cilium", "cilium.io/v2/ciliumclusterwidenetworkpolicies"),
    ("Calico", "crd.projectcalico.org/v1/networkpolicies"),
    ("Calico", "crd.projectcalico.org/v1/globalnetworkpolicies"),
];

/// The conditions by which a node says that its pods' traffic fails, or by which nothing is known of it.
const NETWORK_CONDITIONS: [&str; 4] =
    ["Ready", "NetworkUnavailable", node_problems::POD_NETWORK_PROBLEM, node_problems::PACKET_RULES_PROBLEM];
/// Those that do not concern the traffic of running pods.
const HARMLESS_CONDITIONS: [&str; 5] = [
    "DiskPressure",
    "MemoryPressure",
    "PIDPressure",
    node_problems::CONTAINER_PROBLEM,
    node_problems::KUBELET_UNREACHABLE,
];

/// The value of `--to`.
enum Target {
    /// A name as the source would use it.
    Address(Address),
    /// An object, and the number or name of a port, which may be empty.
    Object(Value, String),
}

impl Target {
    async fn read(client: &Client, namespace: &str, text: &str) -> Result<Target, Error> {
        let invalid = || Error::Target(text.to_owned());
        if text.contains("://") || !text.contains('/') {
            return Address::parse(text).map(Target::Address).ok_or_else(invalid);
        }

        let (object, port) = text.split_once(':').unwrap_or((text, ""));
        let is_name = port.contains(|letter: char| letter.is_ascii_alphabetic())
            && api_machinery::names::is_dns1123_label(port).is_empty();
        if text.contains(':') && !is_name && !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Err(invalid());
        }

        // A Service's name has no dots, so `service/NAME.NAMESPACE` is unambiguous.
        let (kind, namespace, name) = match object.split('/').collect::<Vec<_>>()[..] {
            [kind @ ("svc" | "service" | "services"), name] => {
                let mut labels = name.split('.');
                let name = labels.next().unwrap_or_default();
                (kind, labels.next().unwrap_or(namespace), name)
            }
            [kind, name] => (kind, namespace, name),
            [kind, namespace, name] => (kind, namespace, name),
            _ => return Err(invalid()),
        };
        if !api_machinery::names::is_dns1123_label(namespace).is_empty() {
            return Err(invalid());
        }

        let object = read_object(client, namespace, &ObjectQuery::parse(&format!("{kind}/{name}"))?).await?;
        Ok(Target::Object(require_pods(object)?, port.to_owned()))
    }
}

/// Whether the object's pods are those of the ingress controller.
fn is_served_by_controller(object: &Value) -> bool {
    let is_of_gateway_api = object.str_field("apiVersion").starts_with(gateways::GROUP);
    object["kind"] == "Ingress"
        || (is_of_gateway_api && matches!(object.str_field("kind"), "Gateway" | "HTTPRoute"))
}

fn require_pods(object: Value) -> Result<Value, Error> {
    let kind = object.str_field("kind");
    if matches!(kind, "Pod" | "Service" | "CronJob")
        || is_served_by_controller(&object)
        || object["spec"]["selector"].is_object()
    {
        return Ok(object);
    }
    Err(Error::NoPods(kind.to_owned()))
}

/// Explains whether a pod, or one of a workload, can connect to a target. Nothing is sent to the target.
///
/// # Errors
/// The target is malformed, or an object that is named does not exist or may not be read.
pub async fn explain_connection(
    client: &Client,
    namespace: &str,
    source: &ObjectQuery,
    to: &str,
) -> Result<Explanation, Error> {
    let reader = LastKnownReader::new(client);
    let client = &metered(&reader.client, MAX_COMMAND_BYTES);
    let source = require_pods(read_object(client, namespace, source).await?)?;
    let target = Target::read(client, namespace, to).await?;

    let mut follower = Follower::new(client);
    let near = follower.snapshot_for(&source).await;
    let far = match &target {
        Target::Object(object, _) => follower.snapshot_for(object).await,
        Target::Address(_) => near.clone(),
    };

    let mut route = Route::default();
    let mut doubts = Vec::new();
    let mut follow = || {
        route = follow_connection(&near, &far, &source, &target);
        doubts = consult_nodes(&near, &source, &mut route);
        refusals::revise(&near, &source, &mut route.obstacles);
    };
    let mut unseen = follower.evaluate(&mut follow).await;
    unseen.extend(near.unseen.iter().filter(|unseen| unseen.what == "nodes".into()).cloned());
    unseen.extend(find_foreign_policies(client).await);
    let mut causes = route.obstacles.into_iter().map(Cause::required).collect();
    pruning::prune(&mut causes);
    let mut explanation =
        follower.complete(Explanation { causes, unseen, ..Explanation::about(&source) }).await;

    let staleness = reader.staleness();
    let causes = &explanation.causes;
    let is_blocked = causes.iter().any(Cause::stops_service);
    let is_undisputed = doubts.is_empty() && explanation.unseen.is_empty() && staleness.is_none();
    let verdict = if causes.iter().any(|cause| cause.stops_service() && !cause.is_guess) {
        "cannot reach"
    } else if is_blocked {
        "probably cannot reach"
    } else if !causes.is_empty() && !explanation.has_problem() && !route.is_complete {
        "cannot yet reach"
    } else if route.is_complete && is_undisputed {
        "can reach"
    } else {
        "has no obstacle, as far as could be checked, on its way to"
    };
    explanation.state = text!("{} {}", Text::from(verdict), to);
    explanation.steps = route.steps;
    explanation.add_causes(doubts.into_iter().chain(staleness));
    Ok(explanation)
}

/// Adds the problems of the network that the nodes at both ends report. Returns their other problems, which leave a doubt.
fn consult_nodes(snapshot: &ClusterSnapshot, source: &Value, route: &mut Route) -> Vec<Cause> {
    let mut names = route.nodes.clone();
    names.extend(pod_of(snapshot, source).and_then(|pod| pod.spec()["nodeName"].as_str().map(str::to_owned)));
    // Only some of a Service's pods are followed, and any may get the connection.
    if let Some((namespace, service)) = &route.service {
        let slices = snapshot.evidence.get(Request::endpoint_slices(namespace, service)).unwrap_or_default();
        let endpoints = slices.array_field("items").iter().flat_map(|slice| slice.array_field("endpoints"));
        let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false);
        names.extend(ready.filter_map(|endpoint| endpoint["nodeName"].as_str().map(str::to_owned)));
    }

    let mut doubts = Vec::new();
    let names: BTreeSet<&str> = names.iter().map(String::as_str).collect_btree();
    for (name, cause) in cluster::degraded_policies(snapshot) {
        if names.contains(name.as_str()) {
            let doubt = Cause::new(text!("node {} is on the way, and has a problem", name));
            doubts.push(doubt.of_kind(CauseKind::NodeOnRoute).because(vec![cause]).note());
        }
    }

    for name in names {
        let Some(node) = node_named(snapshot, name) else { continue };
        for condition in node_state::problem_conditions(node).take(MAX_PARTS) {
            let because = vec![nodes::condition_cause(node, condition)];
            let report = |what| Cause::new(what).of_kind(CauseKind::NodeOnRoute).because(because);
            match condition.type_.as_str() {
                kind if NETWORK_CONDITIONS.contains(&kind) => {
                    route
                        .obstacles
                        .push(report(text!("node {} does not carry the connection", name)).guess());
                }
                kind if HARMLESS_CONDITIONS.contains(&kind) => {}
                _ => doubts.push(report(text!("node {} is on the way, and has a problem", name)).note()),
            }
        }
    }
    doubts
}

/// Says so if a CNI plugin's own policies may be in the way. Without the plugin, most users may not ask.
async fn find_foreign_policies(client: &Client) -> Option<Unseen> {
    for (plugin, path) in FOREIGN_POLICIES {
        match reader::read_items(client, &format!("/apis/{path}?limit=1")).await {
            Ok(policies) if policies.is_empty() => {}
            Ok(_) => {
                return Some(Unseen::because(
                    text!("{}'s own policies", plugin),
                    "only NetworkPolicies are evaluated",
                ));
            }
            Err(error) if error.is_not_found() || error.is_forbidden() => {}
            Err(error) => return Some(Unseen::failed(text!("{}'s own policies", plugin), &error)),
        }
    }
    None
}

/// The pod that stands for an object: a ready one, or else any that has an address.
fn pod_of<'a>(snapshot: &'a ClusterSnapshot, object: &Value) -> Option<PodSubject<'a>> {
    let selector = &object["spec"]["selector"];
    let mut pods = match object.str_field("kind") {
        "Pod" => vec![decode_as(object).map(std::sync::Arc::new)?],
        _ if is_served_by_controller(object) => return ingresses::controller_pods(snapshot).pop(),
        "CronJob" => snapshot.owners(object).iter().flat_map(|owner| snapshot.pods_of(owner)).collect(),
        "Service" | "ReplicationController" => snapshot.pods_with(object["spec"].get("selector")?),
        _ => {
            let selector = serde_json::from_value(selector.clone()).ok()?;
            snapshot
                .pods
                .iter()
                .filter(|pod| labels::selects(Some(&selector), pod.metadata.labels.as_ref()))
                .cloned()
                .collect()
        }
    };

    pods.retain(|pod| pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some()));
    let pod = pods.iter().max_by_key(|pod| (status::is_active(*pod), status::is_ready(*pod)))?;
    Some(PodSubject::new(snapshot, pod))
}

fn without_pod(snapshot: &ClusterSnapshot, object: &Value) -> Route {
    if is_served_by_controller(object) || !snapshot.has_listed("pods") {
        let step = text!(
            "the pods of {} {} were not found among what you may read",
            object.str_field("kind"),
            object.str_at("/metadata/name")
        );
        return Route {
            steps: vec![step],
            obstacles: rules::diagnose(snapshot, object).causes,
            ..Route::default()
        };
    }

    let cause =
        Cause::new("no pod runs at this end").because(vec![rules::diagnose(snapshot, object).into_cause("")]);
    Route { obstacles: vec![cause], ..Route::default() }
}

fn follow_connection(
    near: &ClusterSnapshot,
    far: &ClusterSnapshot,
    source: &Value,
    target: &Target,
) -> Route {
    let Some(client) = pod_of(near, source) else { return without_pod(near, source) };
    let (object, port) = match target {
        Target::Address(address) => return follow_address(&client, address),
        Target::Object(object, port) => (object, port.as_str()),
    };

    let unknown_port =
        || Route { obstacles: vec![Cause::new(text!("it has no port named {}", port))], ..Route::default() };
    let number = port.parse::<u16>().ok();
    let mut route = Route::default();
    match object.str_field("kind") {
        "Service" => {
            let named = object.array_at("/spec/ports").iter().find(|own| own["name"] == port);
            let named_port = named.and_then(|own| Port::of(own, "port"));
            let number = number.or(named_port.map(|port| port.number));
            if number.is_none() && !port.is_empty() {
                return unknown_port();
            }

            let host =
                format!("{}.{}.svc", object.str_at("/metadata/name"), object.str_at("/metadata/namespace"));
            route = Route::to_address(&client, &Address { host, port: number });
        }
        _ if is_served_by_controller(object) => follow_ingress(&mut route, &client, object),
        _ => {
            let Some(server) = pod_of(far, object).filter(|pod| pod.object["status"]["phase"] == "Running")
            else {
                return without_pod(far, object);
            };

            let declared = sockets::declared(&server)
                .into_iter()
                .find(|(name, own)| *name == port || Some(own.number) == number);
            let found = declared.map(|(_, port)| port).or(number.map(Port::tcp));
            if found.is_none() && !port.is_empty() {
                return unknown_port();
            }
            route.follow_pod(&client, &server, found);
        }
    }

    if source["kind"] == "Ingress" {
        let (_, causes) = ingresses::diagnose(near, source);
        route.obstacles.extend(causes);
    } else if is_served_by_controller(source) {
        route.obstacles.extend(rules::diagnose(near, source).causes);
    }
    route
}

/// A name that is no Service's may be the host of an Ingress or an HTTPRoute.
fn follow_address(client: &PodSubject<'_>, address: &Address) -> Route {
    let mut route = Route::to_address(client, address);
    if route.is_target_known {
        return route;
    }

    let all_ingresses = list_visible(client, "networking.k8s.io/v1/ingresses");
    let all_routes = list_visible(client, gateways::HTTP_ROUTES);
    let all = all_ingresses.array_field("items").iter().chain(all_routes.array_field("items"));
    for ingress in all.take_while(|_| client.snapshot.has_time()) {
        if gateways::serves_host(ingress, &address.host)
            || ingresses::backends(ingress)
                .iter()
                .any(|backend| tls::matches_host(backend.host, &address.host))
        {
            route.steps = vec![text!(
                "a route serves {}, provided that DNS resolves it to the ingress controller",
                address.host
            )];
            follow_ingress(&mut route, client, ingress);
            route.is_complete = false;
        }
    }
    route
}

/// The objects of all namespaces or, for a user who may not list those, of the client's.
fn list_visible(client: &PodSubject<'_>, resource: &str) -> std::sync::Arc<Value> {
    let evidence = &client.snapshot.evidence;
    let everywhere = evidence.get(Request::list(resource, ""));
    everywhere.or_else(|| evidence.get(Request::list(resource, client.namespace()))).unwrap_or_default()
}

/// Follows an Ingress, a Gateway or an HTTPRoute.
fn follow_ingress(route: &mut Route, client: &PodSubject<'_>, ingress: &Value) {
    let namespace = ingress.str_at("/metadata/namespace");
    let name = ingress.str_at("/metadata/name");
    if let Some(controller) = ingresses::controller_pods(client.snapshot).pop() {
        let http =
            sockets::declared(&controller).into_iter().find(|(name, _)| ["web", "http"].contains(name));
        route.follow_pod(client, &controller, http.map(|(_, port)| port));
    }

    // The items of a list of Ingresses have no kind.
    let kind = ingress["kind"].as_str().unwrap_or("Ingress");
    let (resource, backends) = match kind {
        "Gateway" => ("gateways.gateway.networking.k8s.io", Vec::new()),
        "HTTPRoute" => ("httproutes.gateway.networking.k8s.io", gateways::backends(ingress)),
        _ => ("ingresses.networking.k8s.io", ingresses::backends(ingress)),
    };

    for backend in backends {
        let path = backend.path["path"].as_str().unwrap_or(backend.path.str_field("value"));
        let rule = format!("{}{path}", backend.host);
        route.steps.push(text!(
            "{} {}/{} routes {} to Service {}",
            kind,
            namespace,
            name,
            rule,
            backend.service.str_field("name")
        ));
    }
    route.obstacles.push(Reference::object(resource, namespace, name));
}
