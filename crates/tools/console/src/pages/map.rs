//! An application as a picture: from its Ingress to its pods, and what those run on and mount.
//!
//! This lays out columns of boxes and names the links between them. The browser draws the lines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;
use small_code::{CollectBTree, StableSort};

use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{COMPARISON_COST, Entry, Health, State};
use crate::cluster::watches::Listing;
use crate::view::View;
use crate::{containment, widgets};

const MAX_PODS: usize = 24;
const MAX_REVISIONS: usize = 6;
const MAX_BOXES_PER_COLUMN: usize = 48;
const INGRESSES: &str = "ingresses.networking.k8s.io";
const PVCS: &str = "persistentvolumeclaims";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Column {
    Ingresses,
    Services,
    Workload,
    Revisions,
    Pods,
    Dependencies,
    Volumes,
}

struct Vertex {
    column: Column,
    target: ObjectRef,
    state: State,
    detail: String,
}

impl Vertex {
    fn element_id(&self) -> String {
        format!("{}/{}", self.target.resource.id, self.target.name)
    }
}

/// Between two positions in [`Map::vertices`].
#[derive(PartialEq)]
struct Edge {
    from: usize,
    to: usize,
    is_broken: bool,
}

/// A workload, ReplicaSet or Job that owns pods directly.
struct PodOwner {
    uid: String,
    /// In [`Map::vertices`].
    position: usize,
}

struct Map<'a> {
    view: &'a View<'a>,
    namespace: &'a str,
    listings: BTreeMap<String, Arc<Listing>>,
    vertices: Vec<Vertex>,
    edges: Vec<Edge>,
    omitted: usize,
}

pub fn pod_template(workload: &Value) -> &Value {
    workload.pointer("/spec/jobTemplate/spec/template").unwrap_or(&workload["spec"]["template"])
}

pub fn picture(view: &View<'_>, target: &ObjectRef, workload: &Value) -> Markup {
    let root = Vertex {
        column: Column::Workload,
        target: target.clone(),
        state: view.state_of(target, State::of(&target.resource, workload)),
        detail: String::new(),
    };
    let mut map = Map {
        view,
        namespace: &target.namespace,
        listings: BTreeMap::new(),
        vertices: vec![root],
        edges: Vec::new(),
        omitted: 0,
    };

    let pods = map.add_pods(workload);
    map.add_services(workload, &pods);
    map.add_ingresses(&target.name);
    map.mark_broken_routes();
    map.render()
}

impl Map<'_> {
    const ROOT: usize = 0;

    fn list(&mut self, resource_id: &str) -> Arc<Listing> {
        let listing = self.listings.entry(resource_id.to_owned());
        listing.or_insert_with(|| Arc::new(self.view.list(resource_id, self.namespace))).clone()
    }

    fn position(&self, resource_id: &str, name: &str) -> Option<usize> {
        containment::spend((self.vertices.len() + self.edges.len()) * COMPARISON_COST);
        self.vertices
            .iter()
            .position(|known| known.target.resource.id == resource_id && known.target.name == name)
    }

    /// Adds an object once, whether or not it exists. `None` if its column is full.
    fn add(&mut self, column: Column, resource_id: &str, name: &str) -> Option<usize> {
        if let Some(known) = self.position(resource_id, name) {
            return Some(known);
        }
        if self.vertices.iter().filter(|vertex| vertex.column == column).count() == MAX_BOXES_PER_COLUMN {
            self.omitted += 1;
            return None;
        }

        let state = self.list(resource_id).state_of(name);
        let target = ObjectRef::new(&self.view.cluster.resource(resource_id).ok()?, self.namespace, name);
        self.vertices.push(Vertex { column, target, state, detail: String::new() });
        Some(self.vertices.len() - 1)
    }

    /// Adds an object and a link to it, which is broken if the object is.
    fn attach(&mut self, from: usize, column: Column, resource_id: &str, name: &str) -> Option<usize> {
        let to = self.add(column, resource_id, name)?;
        let edge = Edge { from, to, is_broken: self.vertices[to].state.health == Health::Broken };
        if !self.edges.contains(&edge) {
            self.edges.push(edge);
        }
        Some(to)
    }

    /// Adds the ReplicaSets or Jobs.
    fn add_revisions(&mut self, workload: &Value) -> Vec<PodOwner> {
        let uid = workload.str_at("/metadata/uid");
        let resource_id = match workload.str_field("kind") {
            "Deployment" => "replicasets.apps",
            "CronJob" => "jobs.batch",
            _ => return vec![PodOwner { uid: uid.to_owned(), position: Self::ROOT }],
        };

        let pods = self.list("pods");
        let owners_of_pods: BTreeSet<&String> =
            pods.entries.iter().flat_map(|pod| &pod.owner_uids).collect_btree();
        let mut revisions = self.list(resource_id).entries.clone();
        revisions.retain(|revision| {
            let has_pods = || owners_of_pods.contains(&revision.uid);
            revision.is_owned_by(uid) && (revision.state.health != Health::Neutral || has_pods())
        });
        revisions.stable_sort_by_key(|revision| Reverse(revision.created));
        self.omitted += revisions.len().saturating_sub(MAX_REVISIONS);

        let mut owners = Vec::new();
        for revision in revisions.iter().take(MAX_REVISIONS) {
            let Some(at) = self.attach(Self::ROOT, Column::Revisions, resource_id, &revision.name) else {
                continue;
            };

            let object = revision.object();
            let image = pod_template(&object)["spec"]["containers"][0].str_field("image");
            self.vertices[at].detail = image.rsplit('/').next().unwrap_or(image).to_owned();
            owners.push(PodOwner { uid: revision.uid.clone(), position: at });
        }
        owners
    }

    /// Returns the pods that are shown.
    fn add_pods(&mut self, workload: &Value) -> Vec<Arc<Entry>> {
        let owners = self.add_revisions(workload);
        let mut pods = self.list("pods").entries.clone();
        pods.retain(|pod| owners.iter().any(|owner| pod.is_owned_by(&owner.uid)));
        pods.stable_sort_by_key(|pod| pod.state.health);
        self.omitted += pods.len().saturating_sub(MAX_PODS);
        pods.truncate(MAX_PODS);

        // By node, so that lines rarely cross and a pod keeps its place when its state changes.
        pods.stable_sort_by(|a, b| (&a.refers_to, &a.name).cmp(&(&b.refers_to, &b.name)));
        for pod in pods.iter().filter(|pod| !pod.refers_to.is_empty()) {
            self.add(Column::Dependencies, "nodes", &pod.refers_to);
        }

        for owner in &owners {
            for pod in pods.iter().filter(|pod| pod.is_owned_by(&owner.uid)) {
                let Some(at) = self.attach(owner.position, Column::Pods, "pods", &pod.name) else { continue };
                if !pod.refers_to.is_empty() {
                    self.vertices[at].detail = format!("on {}", pod.refers_to);
                    self.attach(at, Column::Dependencies, "nodes", &pod.refers_to);
                }
                self.add_dependencies(at, &pod.object());
            }
        }

        if pods.is_empty() {
            self.add_dependencies(Self::ROOT, pod_template(workload));
        }
        pods
    }

    fn add_dependencies(&mut self, from: usize, pod: &Value) {
        for Dependency { resource_id, name, is_optional } in dependencies(pod) {
            let entry = self.list(resource_id).find(&name).cloned();
            if is_optional && entry.is_none() {
                continue;
            }

            let Some(at) = self.attach(from, Column::Dependencies, resource_id, &name) else { continue };
            if resource_id == PVCS
                && let Some(entry) = entry
            {
                let pvc = entry.object();
                self.vertices[at].detail = pvc.str_at("/spec/resources/requests/storage").to_owned();
                if let Some(volume) = pvc["spec"]["volumeName"].as_str() {
                    self.attach(at, Column::Volumes, "persistentvolumes", volume);
                }
            }
        }
    }

    /// Adds the Services that select the pods. One with the workload's name that selects nothing was probably meant to,
    /// so it is shown as broken.
    fn add_services(&mut self, workload: &Value, pods: &[Arc<Entry>]) {
        let labels = &pod_template(workload)["metadata"]["labels"];
        let slices = self.list("endpointslices.discovery.k8s.io");
        for entry in &self.list("services").entries {
            let service = entry.object();
            let Some(selector) = service["spec"]["selector"].as_object().filter(|all| !all.is_empty()) else {
                continue;
            };

            let selects =
                |pod: &Arc<Entry>| selector.iter().all(|(key, value)| pod.label(key) == value.as_str());
            let is_selected =
                selector.iter().all(|(key, value)| labels[key] == *value) || pods.iter().any(selects);
            let is_namesake = entry.name == workload.str_at("/metadata/name");
            let state = if is_selected {
                endpoint_state(&slices, &entry.name)
            } else if is_namesake && !self.list("pods").entries.iter().any(selects) {
                State::new(Health::Broken, "Selects no pods")
            } else {
                continue;
            };

            let Some(at) = self.add(Column::Services, "services", &entry.name) else { continue };
            self.edges.push(Edge { from: at, to: Self::ROOT, is_broken: false });
            self.vertices[at].state = self.view.state_of(&self.vertices[at].target, state);
            self.vertices[at].detail = service.str_at("/spec/type").to_owned();
        }
    }

    /// The Ingresses that lead to those Services or share the workload's name, with their missing backends.
    fn add_ingresses(&mut self, workload_name: &str) {
        let services = self.list("services");
        for entry in &self.list(INGRESSES).entries {
            let ingress = entry.object();
            let paths = ingress.array_at("/spec/rules").iter().flat_map(|rule| rule.array_at("/http/paths"));
            let backends = paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]);
            for backend in backends.filter_map(|backend| backend.get("service")) {
                let name = backend.str_field("name");
                let service = services.find(name);
                let is_relevant = match service {
                    Some(_) => self.position("services", name).is_some(),
                    None => name == workload_name || entry.name == workload_name,
                };
                if !is_relevant {
                    continue;
                }

                let Some(from) = self.add(Column::Ingresses, INGRESSES, &entry.name) else { continue };
                self.vertices[from].detail = ingress["spec"]["rules"][0].str_field("host").to_owned();
                if let Some(to) = self.attach(from, Column::Services, "services", name)
                    && service.is_some_and(|service| !has_port(&service.object(), &backend["port"]))
                {
                    let own = State::new(Health::Broken, "Wrong port");
                    self.vertices[from].state = self.view.state_of(&self.vertices[from].target, own);
                    self.edges.push(Edge { from, to, is_broken: true });
                }
            }
        }
    }

    /// Requests do not get past an Ingress or a Service that is broken.
    fn mark_broken_routes(&mut self) {
        for edge in &mut self.edges {
            let from = &self.vertices[edge.from];
            edge.is_broken |= from.column < Column::Workload && from.state.health == Health::Broken;
        }
    }

    fn render(&self) -> Markup {
        let mut sorted: Vec<&Vertex> = self.vertices.iter().collect();
        sorted.stable_sort_by_key(|vertex| vertex.column);
        let unread =
            self.listings.iter().filter(|(_, listing)| listing.is_forbidden() || listing.is_truncated);
        let unread: Vec<String> = unread.map(|(id, _)| id.clone()).collect();

        html! {
            section #map .card aria-label="Map of the application" {
                div.map {
                    svg #edges aria-hidden="true" {
                        @for edge in &self.edges {
                            path.broken[edge.is_broken] data-from=(self.vertices[edge.from].element_id())
                                data-to=(self.vertices[edge.to].element_id()) {}
                        }
                    }
                    @for column in sorted.chunk_by(|a, b| a.column == b.column) {
                        div.column id={ "column-" (column[0].column as u8) } {
                            @for vertex in column {
                                a.vertex.(vertex.state.health) id=(vertex.element_id()) data-row href=(self.view.link_to(&vertex.target)) {
                                    small { (vertex.target.resource.kind) }
                                    strong { (vertex.target.name) }
                                    @if !vertex.detail.is_empty() { span.muted { (vertex.detail) } }
                                    (vertex.state)
                                }
                            }
                        }
                    }
                }
                @if self.omitted > 0 { p.muted { (self.omitted) " more are not drawn. Unhealthy pods come first." } }
                (widgets::unseen_note(&unread))
            }
        }
    }
}

fn has_port(service: &Value, wanted: &Value) -> bool {
    let is_wanted =
        |port: &Value| port["port"] == wanted["number"] || wanted.get("name") == Some(&port["name"]);
    service.array_at("/spec/ports").iter().any(is_wanted)
}

fn endpoint_state(slices: &Listing, service: &str) -> State {
    // A dual-stack Service has each pod once per family.
    let mut ready_by_family = [0; 2];
    for slice in
        slices.entries.iter().filter(|slice| slice.label("kubernetes.io/service-name") == Some(service))
    {
        let slice = slice.object();
        let ready = slice.array_field("endpoints").iter().filter(|one| one["conditions"]["ready"] != false);
        ready_by_family[usize::from(slice["addressType"] == "IPv6")] += ready.count();
    }

    match ready_by_family[0].max(ready_by_family[1]) {
        0 if slices.is_complete() => State::new(Health::Broken, "No endpoints"),
        0 => State::default(),
        ready => State::new(Health::Healthy, &widgets::count(ready, "endpoint")),
    }
}

struct Dependency {
    resource_id: &'static str,
    name: String,
    is_optional: bool,
}

/// The ConfigMaps, Secrets and PVCs that a pod or a template names.
fn dependencies(pod: &Value) -> Vec<Dependency> {
    let spec = &pod["spec"];
    let mut found = Vec::new();
    let mut add = |resource_id: &'static str, reference: &Value, field: &str| {
        // Every pod mounts the cluster's CA.
        if let Some(name) = reference[field].as_str().filter(|name| *name != "kube-root-ca.crt") {
            found.push(Dependency {
                resource_id,
                name: name.to_owned(),
                is_optional: reference["optional"] == true,
            });
        }
    };

    for volume in spec.array_field("volumes") {
        add("configmaps", &volume["configMap"], "name");
        add("secrets", &volume["secret"], "secretName");
        add(PVCS, &volume["persistentVolumeClaim"], "claimName");
        for source in volume.array_at("/projected/sources") {
            add("configmaps", &source["configMap"], "name");
            add("secrets", &source["secret"], "name");
        }
    }

    for container in spec.array_field("initContainers").iter().chain(spec.array_field("containers")) {
        for source in container.array_field("envFrom") {
            add("configmaps", &source["configMapRef"], "name");
            add("secrets", &source["secretRef"], "name");
        }
        for variable in container.array_field("env") {
            add("configmaps", &variable["valueFrom"]["configMapKeyRef"], "name");
            add("secrets", &variable["valueFrom"]["secretKeyRef"], "name");
        }
    }

    for reference in spec.array_field("imagePullSecrets") {
        add("secrets", reference, "name");
    }

    // An ephemeral volume's PVC is named after the pod, so a template has none.
    for volume in spec.array_field("volumes").iter().filter(|volume| volume["ephemeral"].is_object()) {
        let name = format!("{}-{}", pod.str_at("/metadata/name"), volume.str_field("name"));
        found.push(Dependency { resource_id: PVCS, name, is_optional: true });
    }
    found
}
