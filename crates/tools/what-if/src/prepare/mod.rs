//! Makes a copy of a cluster self-contained, once for all trials.

pub(crate) mod isolation;
pub(crate) mod nodes;
pub(crate) mod runaway;
pub(crate) mod stand_ins;

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, ensure};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::{ClusterCopy, Objects, Unread, resource_key};
use jiff::Timestamp;
use serde_json::{Value, json};
use why::{Text, text};

use crate::finding::{Choice, Finding};
use crate::images::Lookups;
use crate::objects::{MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS};
use crate::precedents::Precedents;
use crate::release::SecretLabels;
use crate::start_times::StartTimes;
use crate::state::State;
pub use nodes::AddedNodes;

/// A group that is not served. The garbage collector keeps an object with such an owner.
const UNKNOWN_OWNER: &str = "unread.what-if.skiff.dev/v1";

/// What the user adds to a copy, or vouches for.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Further capacity.
    pub added_nodes: Vec<AddedNodes>,
    /// The webhooks or their configurations that are assumed to admit all requests; `*` for all.
    pub trusted_webhooks: Vec<String>,
    /// The effects that do not count as harm.
    pub accepted: Vec<Choice>,
    /// How often each change is tried; by default the more often the smaller the cluster is.
    pub trials: Option<u16>,
    /// Where a user without cluster-wide rights may read.
    pub own_namespaces: Vec<String>,
    /// Whether the sockets and the memory use of the pods there are read too. Changes to manifests need them.
    pub inspects_pods: bool,
}

impl Options {
    pub(crate) fn accepts(&self, finding: &Finding) -> bool {
        finding.choice.is_some_and(|choice| self.accepted.contains(&choice))
    }

    pub(crate) fn trusts(&self, configuration: &str, webhook: &str) -> bool {
        self.trusted_webhooks.iter().any(|name| ["*", configuration, webhook].contains(&name.as_str()))
    }
}

/// A cluster on which any number of changes can be tried.
#[derive(Debug)]
pub struct PreparedCluster {
    pub(crate) state: State,
    pub(crate) start_times: Arc<StartTimes>,
    pub(crate) precedents: Arc<Precedents>,
    pub(crate) secret_labels: SecretLabels,
    /// What the registries have said about the change's images, if they were asked.
    pub(crate) images: Lookups,
    pub(crate) time: Timestamp,
    pub(crate) unread: Vec<Unread>,
    read_in_own_namespaces: Vec<String>,
    pub(crate) options: Options,
    pub(crate) server_config: apiserver::Config,
    /// The assumptions that hold for every change.
    pub(crate) assumptions: Vec<Text>,
}

impl PreparedCluster {
    /// Prepares a copy. This takes CPU time in proportion to its size.
    pub fn new(copy: ClusterCopy, options: Options) -> Result<PreparedCluster> {
        let mut objects = isolate_all(&copy, &options)?;
        let mut assumptions = Vec::new();
        if copy.version != api_machinery::VERSION {
            assumptions.push(text!(
                "Kubernetes {} decides as {} does.",
                copy.version,
                api_machinery::VERSION
            ));
        }

        stand_ins::add(&mut objects, &copy.unread)?;
        for added in &options.added_nodes {
            assumptions.push(nodes::add_copies(&mut objects, added)?);
        }
        assumptions.extend(runaway::hold_back(&mut objects)?);

        check_webhook_names(&objects, &options.trusted_webhooks)?;
        if !options.trusted_webhooks.is_empty() {
            assumptions.push(text!(
                "These webhooks admit all requests: {}",
                Text::join(&options.trusted_webhooks, ", ")
            ));
        }

        let server_config = server_config(&objects);
        let state = State::new(objects);
        let start_times = Arc::new(StartTimes::learn(&state));
        Ok(PreparedCluster {
            precedents: Arc::new(Precedents::learn(&state)),
            secret_labels: SecretLabels::default(),
            images: Lookups::new(),
            read_in_own_namespaces: copy.read_in_own_namespaces,
            state,
            start_times,
            time: copy.time,
            unread: copy.unread,
            options,
            server_config,
            assumptions,
        })
    }

    /// Whether the copy has all objects of a resource in a namespace, or everywhere if that is empty.
    pub(crate) fn has_read(&self, resource: &str, namespace: &str) -> bool {
        let is_own = self.options.own_namespaces.iter().any(|own| own == namespace);
        self.why_unread(resource).is_none()
            || (is_own && self.read_in_own_namespaces.iter().any(|read| read == resource))
    }

    /// Why some objects of the resource may be missing.
    pub(crate) fn why_unread(&self, resource: &str) -> Option<&str> {
        self.unread.iter().find(|unread| unread.resource == resource).map(|unread| unread.reason.as_str())
    }
}

fn check_webhook_names(objects: &Objects, trusted: &[String]) -> Result<()> {
    for name in trusted.iter().filter(|name| *name != "*") {
        let mut configurations = objects.list(MUTATING_WEBHOOKS).chain(objects.list(VALIDATING_WEBHOOKS));
        let exists = configurations.any(|configuration| {
            meta::name(&configuration) == name
                || configuration.array_field("webhooks").iter().any(|webhook| webhook["name"] == *name)
        });
        ensure!(exists, "--trust-webhook: found no webhook or configuration {name:?}");
    }
    Ok(())
}

fn isolate_all(copy: &ClusterCopy, options: &Options) -> Result<Objects> {
    let mut objects = Objects::default();
    let mut uids = BTreeSet::new();
    let mut dependents = Vec::new();
    let mut namespaces = BTreeSet::new();
    if copy.unread.iter().any(|unread| unread.resource == "namespaces") {
        namespaces.extend(options.own_namespaces.iter().cloned());
    }

    // The hollow nodes create their own.
    let node_leases = resource_key("leases.coordination.k8s.io", "kube-node-lease", "");
    for (key, stored) in copy.objects.0.iter().filter(|(key, _)| !key.starts_with(&node_leases)) {
        let mut object = Objects::decode(stored);
        isolation::isolate(&mut object);
        isolation::remove_volume_request(&mut object);
        uids.insert(meta::uid(&object).to_owned());
        namespaces.insert(meta::namespace(&object).to_owned());
        let owners = meta::owner_references(&object).iter().map(|owner| owner.str_field("uid").to_owned());
        dependents.push((key, Vec::from_iter(owners)));
        objects.insert_at(key.clone(), &object)?;
    }

    // An owner that was not read still exists.
    for (key, _) in dependents.into_iter().filter(|(_, owners)| !owners.iter().all(|uid| uids.contains(uid)))
    {
        let mut object = objects.at(key).unwrap_or_default();
        let owners = object["metadata"]["ownerReferences"].as_array_mut().into_iter().flatten();
        for owner in owners.filter(|owner| !uids.contains(owner.str_field("uid"))) {
            owner["apiVersion"] = UNKNOWN_OWNER.into();
        }
        objects.insert_at(key.clone(), &object)?;
    }

    for name in
        namespaces.iter().filter(|name| !name.is_empty() && !copy.objects.contains("namespaces", "", name))
    {
        objects.insert("namespaces", &stand_in_namespace(name))?;
    }
    Ok(objects)
}

fn stand_in_namespace(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": name, "uid": format!("namespace:{name}"), "labels": {"kubernetes.io/metadata.name": name}},
        "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"},
    })
}

fn server_config(objects: &Objects) -> apiserver::Config {
    let cidrs = import::networks::cidrs(objects).remove("service-cidr").unwrap_or_default();
    let mut ranges = cidrs.split(',').filter_map(|range| range.parse().ok());
    let defaults = apiserver::Config::default();
    apiserver::Config {
        service_cidr: ranges.next().unwrap_or(defaults.service_cidr),
        secondary_service_cidr: ranges.next(),
        node_ports: import::networks::node_ports(objects),
        dns_addresses: Vec::new(),
        ..defaults
    }
}
