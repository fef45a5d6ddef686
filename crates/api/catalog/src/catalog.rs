//! The catalog of built-in resources, indexed by group, version and plural, in discovery order.
//!
//! Built on first use and shared by the whole process. It holds no cluster state.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use api_machinery::resource::Resource;
use api_machinery::schema::{Arena, Descriptions};
use small_code::{CollectBTree, StableSort};

use crate::{
    admission, api_service, apiextensions, apps, autoscaling, batch, beta, certificates, core, dra,
    explanations, flow_control, groups, metrics, migration, networking, rbac, schemas, storage,
    storage_options, warnings,
};

/// Every built-in resource.
pub struct Catalog {
    arena: Arc<Arena>,
    resources: Vec<Arc<Resource>>,
    index: BTreeMap<(String, String, String), usize>,
    views: Vec<Arc<Resource>>,
    beta: Vec<Arc<Resource>>,
}

static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::build);

/// The built-in resources.
pub fn catalog() -> &'static Catalog {
    &CATALOG
}

impl Catalog {
    fn build() -> Catalog {
        let arena = Arc::clone(schemas::arena());
        let resources: Vec<Arc<Resource>> = entries(&arena).into_iter().map(Arc::new).collect();

        let key = |resource: &Resource| {
            (resource.group.to_string(), resource.version.to_string(), resource.plural.to_string())
        };
        let index =
            resources.iter().enumerate().map(|(index, resource)| (key(resource), index)).collect_btree();
        let beta: Vec<_> =
            resources.iter().filter_map(|stored| beta::view_of(&arena, stored)).map(Arc::new).collect();
        let views =
            resources.iter().chain(&beta).filter(|resource| resource.view_of.is_some()).cloned().collect();
        Catalog { arena, resources, index, views, beta }
    }

    /// The resource at `/apis/GROUP/VERSION/PLURAL`, or `/api/VERSION/PLURAL` with an empty group.
    pub fn get(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        let key = (group.to_owned(), version.to_owned(), plural.to_owned());
        self.index.get(&key).map(|index| &self.resources[*index])
    }

    /// The resource of a kind, such as an owner reference names it.
    pub fn get_kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Resource>> {
        self.resources
            .iter()
            .find(|resource| resource.group == group && resource.version == version && resource.kind == kind)
    }

    /// The resource in its group's preferred version.
    pub fn get_preferred(&self, group: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.resources.iter().find(|resource| resource.group == group && resource.plural == plural)
    }

    /// The resource that serves the objects of `stored` in another form, if there is one.
    pub fn view_of(&self, stored: &Resource) -> Option<&Arc<Resource>> {
        self.views.iter().find(|resource| {
            resource.view_of.is_some_and(|view| stored.plural == view.plural && stored.group == view.group)
        })
    }

    /// The resources that are served only on request. No other method but [`Self::view_of`] returns them.
    pub fn beta(&self) -> &[Arc<Resource>] {
        &self.beta
    }

    /// All resources: groups in discovery's order, a group's preferred version first, plurals by name.
    pub fn iter(&self) -> std::slice::Iter<'_, Arc<Resource>> {
        self.resources.iter()
    }

    /// Groups in discovery's order with their versions, the preferred one first; core has an empty name.
    pub fn groups(&self) -> Vec<(&str, Vec<&str>)> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for resource in &self.resources {
            let group = &*resource.group;
            let version = &*resource.version;
            match groups.iter_mut().find(|(name, _)| *name == group) {
                Some((_, versions)) if versions.contains(&version) => {}
                Some((_, versions)) => versions.push(version),
                None => groups.push((group, vec![version])),
            }
        }
        groups
    }

    /// The schemas of all kinds and of request and response bodies.
    pub fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    /// Descriptions for OpenAPI: decompressed on each call, so keep the document and not these.
    pub fn descriptions(&self) -> Descriptions {
        schemas::descriptions(&self.arena)
    }
}

fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let mut all = core::entries(arena);
    all.push(apps::replication_controller(arena));
    all.stable_sort_by(|a, b| a.plural.cmp(&b.plural));

    // Discovery lists the groups in this order.
    all.extend(api_service::entries(arena));
    all.extend(apps::entries(arena));
    all.extend(groups::events(arena));
    all.extend(groups::authentication(arena));
    all.extend(groups::authorization(arena));
    all.extend(autoscaling::entries(arena));
    all.extend(batch::entries(arena));
    all.extend(certificates::entries(arena));
    all.extend(networking::entries(arena));
    all.extend(groups::policy(arena));
    all.extend(rbac::entries(arena));
    all.extend(storage::entries(arena));
    all.extend(admission::entries(arena));
    all.extend(apiextensions::entries(arena));
    all.extend(groups::scheduling(arena));
    all.extend(groups::coordination(arena));
    all.extend(groups::node(arena));
    all.extend(groups::discovery(arena));
    all.extend(flow_control::entries(arena));
    all.extend(dra::entries(arena));
    all.extend(migration::entries(arena));
    all.extend(metrics::entries(arena));
    all.extend(explanations::entries(arena));

    for resource in &mut all {
        warnings::install(resource);
        storage_options::install(resource);
    }
    all
}
