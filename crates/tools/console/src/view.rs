//! What one rendering of a page reads: its URL, and the caches.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::table::human_duration;
use serde_json::Value;

use crate::api::{self, Unavailable};
use crate::cluster::diagnosis::{self, Problems};
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::State;
use crate::cluster::lookups::{Freshness, Loaded};
use crate::cluster::watches::Listing;
use crate::cluster::{Cluster, health};
use crate::location::Location;

const PING_TIMEOUT: Duration = Duration::from_secs(5);

pub struct View<'a> {
    pub cluster: &'a Arc<Cluster>,
    pub location: &'a Location,
    /// The namespace filter; empty for all.
    pub namespace: &'a str,
    /// Whether the user may not list the pods of all namespaces.
    pub is_restricted: bool,
    /// Unix seconds.
    pub now: i64,
    is_loading: Cell<bool>,
    /// By namespace, so that all parts of a page rest on the same verdicts.
    problems: RefCell<BTreeMap<String, Loaded<Problems>>>,
}

impl<'a> View<'a> {
    pub fn new(cluster: &'a Arc<Cluster>, location: &'a Location) -> View<'a> {
        cluster.note_viewed();
        let is_restricted = cluster.list("pods", "").is_forbidden();
        let namespace = match location.get("ns") {
            "" if is_restricted => &cluster.session.namespace,
            chosen => chosen,
        };
        let now = cluster.clock.now().as_second();
        View {
            cluster,
            location,
            namespace,
            is_restricted,
            now,
            is_loading: Cell::new(false),
            problems: RefCell::default(),
        }
    }

    /// Whether the page read something that has not arrived yet.
    pub fn is_loading(&self) -> bool {
        self.is_loading.get()
    }

    fn note_problem(&self, problem: Option<&Unavailable>) {
        if problem == Some(&Unavailable::Loading) {
            self.is_loading.set(true);
        }
    }

    /// Counts a lookup towards [`View::is_loading`].
    pub fn track<T>(&self, loaded: Loaded<T>) -> Loaded<T> {
        self.note_problem(loaded.as_ref().err());
        loaded
    }

    /// The problems that concern a namespace, or the cluster if it is empty.
    pub fn problems(&self, namespace: &str) -> Loaded<Problems> {
        let scope = if self.namespace.is_empty() { "" } else { namespace };
        let mut known = self.problems.borrow_mut();
        let problems =
            known.entry(scope.to_owned()).or_insert_with(|| diagnosis::problems(self.cluster, scope));
        self.track(problems.clone())
    }

    /// The state to show for an object that says `own` of itself.
    pub fn state_of(&self, target: &ObjectRef, own: State) -> State {
        let ObjectRef { resource, namespace, name } = target;
        let problems = self.problems(namespace);
        let verdicts = problems.as_ref().map(|problems| &problems.verdicts);
        health::assess(verdicts, &resource.kind, namespace, name, &own).unwrap_or(own)
    }

    /// Objects with the states to show for them.
    pub fn list(&self, resource_id: &str, namespace: &str) -> Listing {
        let mut listing = self.list_unassessed(resource_id, namespace);
        let Ok(resource) = self.cluster.resource(resource_id) else { return listing };
        if listing.entries.is_empty() || resource.kind == "Event" {
            return listing;
        }

        let problems = self.problems(if resource.is_namespaced { namespace } else { "" });
        let verdicts = problems.as_ref().map(|problems| &problems.verdicts);
        for entry in listing.entries.iter_mut().filter(|entry| entry.is_readable()) {
            if let Some(state) =
                health::assess(verdicts, &resource.kind, &entry.namespace, &entry.name, &entry.state)
            {
                Arc::make_mut(entry).state = state;
            }
        }
        listing
    }

    /// For a reader that shows no state. It does not start the rules.
    pub fn list_unassessed(&self, resource_id: &str, namespace: &str) -> Listing {
        let listing = self.cluster.list(resource_id, namespace);
        self.note_problem(listing.problem.as_ref());
        listing
    }

    /// A document that cannot be watched.
    pub fn poll(&self, path: &str) -> Loaded<Value> {
        let client = self.cluster.session.client.clone();
        let url = path.to_owned();
        let read = async move { api::get(&client, &url).await };
        self.track(self.cluster.lookups.get(path, Freshness::seconds(10), read))
    }

    /// Changes with the object; or with time, for a user who may not list it.
    pub fn version_of(&self, target: &ObjectRef) -> u64 {
        let listing = self.list_unassessed(&target.resource.id, &target.namespace);
        listing.find(&target.name).map_or(self.now.unsigned_abs() / 5, |entry| entry.version)
    }

    /// A whole object. A Secret's values are dropped before it is cached, so no page can show them.
    pub fn object(&self, target: &ObjectRef) -> Loaded<Value> {
        let client = self.cluster.session.client.clone();
        let freshness = Freshness::seconds(10).or_change_of(self.version_of(target));
        let target = target.clone();

        self.track(self.cluster.lookups.get(&format!("object {}", target.path()), freshness, async move {
            let mut object = api::get(&client, &target.path()).await?;
            api::strip_managed_fields(&mut object);
            if target.is_secret() && object.is_object() {
                let secret_type = object["type"].take();
                object = why::history::redact(&object);
                object["type"] = secret_type;
            }
            Ok(object)
        }))
    }

    /// The server's version, or why it does not respond right now.
    pub fn server_version(&self) -> Result<Value, Unavailable> {
        let client = self.cluster.session.client.clone();
        // A failure is this lookup's value, so that it replaces the last success.
        let outcome = self.cluster.lookups.get("ping", Freshness::seconds(2), async move {
            let response = tokio::time::timeout(PING_TIMEOUT, api::get(&client, "/version")).await;
            Ok(response.unwrap_or_else(|elapsed| Err(elapsed.into())))
        });
        Arc::unwrap_or_clone(self.track(outcome)?)
    }

    /// Whether the server has confirmed that the user may do this.
    pub fn is_allowed(&self, verb: &str, target: &ObjectRef, subresource: &str) -> bool {
        let allowed = self.cluster.is_allowed(verb, target, subresource);
        self.note_problem(allowed.as_ref().err());
        allowed == Ok(true)
    }

    /// Another page, with the same context and namespace filter.
    pub fn link(&self, segments: &[&str]) -> Location {
        Location::new(segments)
            .with("ns", self.location.get("ns"))
            .with("context", self.location.get("context"))
    }

    /// An endpoint for the page's script. It always names the context.
    pub fn endpoint(&self, name: &str) -> Location {
        Location::new(&["data", name]).with("context", &self.cluster.session.context)
    }

    pub fn object_link(&self, resource_id: &str, namespace: &str, name: &str) -> Location {
        self.link(&["resources", resource_id, namespace, name])
    }

    pub fn link_to(&self, target: &ObjectRef) -> Location {
        self.object_link(&target.resource.id, &target.namespace, &target.name)
    }

    /// The search words, in lowercase.
    pub fn search(&self) -> String {
        self.location.get("q").trim().to_lowercase()
    }

    pub fn age(&self, time: i64) -> String {
        if time == 0 { "–".to_owned() } else { human_duration((self.now - time).max(0)) }
    }
}
