//! The resources that this server serves, built in or defined by CRDs, indexed by path.
//!
//! A catalog is immutable. The watch cache, which sees CRD changes first, holds the current one.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use api_catalog::custom;
use api_machinery::resource::{Resource, Storage};
use small_code::{CollectBTree, StableSort};

use crate::storage::crd::Crd;
use crate::types::discovery::{ApiGroup, GroupDiscovery, RootDiscovery};
use crate::types::name_index::{self, NameIndex};

/// Group and plural name: identifies a stored resource across its versions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupResource {
    /// Empty for core.
    pub group: String,
    /// Such as `pods`.
    pub plural: String,
}

impl GroupResource {
    /// By name.
    pub fn new(group: &str, plural: &str) -> GroupResource {
        GroupResource { group: group.to_owned(), plural: plural.to_owned() }
    }
}

/// The resources of one API group. Immutable: a change creates a new group.
#[derive(Debug, Default)]
pub struct Group {
    /// Empty for core.
    name: Arc<str>,
    /// The position in discovery: built-in groups in their own order, then all others by name.
    rank: usize,
    /// The preferred version first, plurals by name.
    resources: Vec<Arc<Resource>>,
    /// Indexes into `resources` by plural, in the order of their versions' names.
    index: NameIndex<usize>,
    /// The established CRDs, by plural.
    crds: BTreeMap<Arc<str>, Arc<Crd>>,
    /// Built on first use.
    discovery: OnceLock<GroupDiscovery>,
}

impl Group {
    fn new(name: Arc<str>, rank: usize, built_in: Vec<Arc<Resource>>, crds: Crds) -> Group {
        let mut resources = built_in;
        let mut defined: Vec<Arc<Resource>> = crds
            .values()
            .flat_map(|custom| custom.definition.served().map(|version| version.resource.clone()))
            .filter(|new| !resources.iter().any(|old| old.plural == new.plural))
            .collect();
        defined.stable_sort_by(|a, b| {
            custom::compare(&b.version, &a.version).then_with(|| a.plural.cmp(&b.plural))
        });
        resources.append(&mut defined);

        let mut order: Vec<usize> = (0..resources.len()).collect();
        order.stable_sort_by_key(|at| &*resources[*at].version);
        let index = order.into_iter().map(|at| (Box::from(&*resources[at].plural), at)).collect();
        Group { name, rank, resources, index, crds, discovery: OnceLock::new() }
    }

    /// Its name, empty for core.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether a version has a built-in resource.
    pub fn is_built_in(&self, version: &str) -> bool {
        self.resources.iter().any(|resource| resource.version == version && resource.defined.is_none())
    }

    /// Its resources: the preferred version first, plurals by name.
    pub fn resources(&self) -> &[Arc<Resource>] {
        &self.resources
    }

    /// The CRD of a resource, if it is a custom one.
    pub fn custom(&self, plural: &str) -> Option<&Arc<Crd>> {
        self.crds.get(plural)
    }

    /// Its versions, the preferred one first.
    pub fn versions(&self) -> Vec<&str> {
        let mut versions: Vec<&str> = Vec::new();
        for resource in &self.resources {
            if !versions.contains(&&*resource.version) {
                versions.push(&resource.version);
            }
        }
        versions
    }

    pub(crate) fn discovery(&self) -> &GroupDiscovery {
        self.discovery.get_or_init(|| {
            let crds = self.crds.iter();
            let crd_storage =
                crds.map(|(plural, crd)| (&**plural, &*crd.definition.storage().resource)).collect_btree();
            GroupDiscovery::of(&ApiGroup {
                name: &self.name,
                versions: self.versions(),
                resources: &self.resources,
                crd_storage,
            })
        })
    }

    fn find(&self, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.index.get(plural).map(|at| &self.resources[*at]).find(|resource| resource.version == version)
    }

    fn with_crd(&self, plural: &str, custom: Option<Arc<Crd>>) -> Group {
        let mut crds = self.crds.clone();
        match custom {
            Some(custom) => crds.insert(plural.into(), custom),
            None => crds.remove(plural),
        };
        let built_in = self.resources.iter().filter(|resource| resource.defined.is_none());
        Group::new(self.name.clone(), self.rank, built_in.cloned().collect(), crds)
    }
}

type Crds = BTreeMap<Arc<str>, Arc<Crd>>;

/// All resources, built-in and custom. Immutable: a change creates a new catalog that shares the unchanged groups.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    groups: BTreeMap<Arc<str>, Arc<Group>>,
    root_discovery: OnceLock<Arc<RootDiscovery>>,
}

impl Catalog {
    /// A catalog of these resources.
    pub fn new(resources: impl IntoIterator<Item = Arc<Resource>>) -> Catalog {
        let mut groups: Vec<(Arc<str>, Vec<Arc<Resource>>)> = Vec::new();
        for resource in resources {
            match groups.iter_mut().find(|(name, _)| **name == *resource.group) {
                Some((_, group)) => group.push(resource),
                None => groups.push((Arc::from(&*resource.group), vec![resource])),
            }
        }

        let mut by_name = BTreeMap::new();
        for (rank, (name, resources)) in groups.into_iter().enumerate() {
            by_name.insert(name.clone(), Arc::new(Group::new(name, rank, resources, Crds::default())));
        }
        Catalog { groups: by_name, root_discovery: OnceLock::new() }
    }

    /// A copy with this CRD added, replaced or (for `None`) removed.
    pub fn with_crd(&self, group: &str, plural: &str, custom: Option<Arc<Crd>>) -> Catalog {
        let mut groups = self.groups.clone();
        let changed = match groups.get(group) {
            Some(group) => group.with_crd(plural, custom),
            None => {
                Group { name: group.into(), rank: usize::MAX, ..Group::default() }.with_crd(plural, custom)
            }
        };

        if changed.resources.is_empty() && changed.crds.is_empty() {
            groups.remove(group);
        } else {
            groups.insert(changed.name.clone(), Arc::new(changed));
        }
        Catalog { groups, root_discovery: OnceLock::new() }
    }

    /// The groups in discovery's order.
    pub fn groups(&self) -> Vec<&Arc<Group>> {
        let mut groups: Vec<&Arc<Group>> = self.groups.values().collect();
        groups.stable_sort_by_key(|group| group.rank);
        groups
    }

    /// One group.
    pub fn group(&self, name: &str) -> Option<&Arc<Group>> {
        name_index::get(&self.groups, name)
    }

    /// In discovery's order.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.groups().into_iter().flat_map(|group| &group.resources)
    }

    /// A resource by group, version and plural name.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.group(group)?.find(version, plural)
    }

    /// The established CRD of a resource, if it is a custom one.
    pub fn crd(&self, group: &str, plural: &str) -> Option<&Arc<Crd>> {
        self.group(group)?.crds.get(plural)
    }

    /// All established CRDs.
    pub fn crds(&self) -> impl Iterator<Item = &Arc<Crd>> {
        self.groups.values().flat_map(|group| group.crds.values())
    }

    /// A resource by kind.
    pub fn of_kind(&self, api_version: &str, kind: &str) -> Option<&Arc<Resource>> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let mut resources = self.group(group)?.resources.iter();
        resources.find(|resource| resource.kind == kind && resource.version == version)
    }

    /// A resource in any version.
    pub fn any_version(&self, group: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.group(group)?.resources.iter().find(|resource| resource.plural == plural)
    }

    /// A resource in every version in which it is served.
    pub fn every_version<'a>(
        &'a self,
        group: &str,
        plural: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        let group = self.group(group).into_iter();
        group.flat_map(move |group| group.index.get(plural).map(|at| &group.resources[*at]))
    }

    /// The versions in which a resource is served, such as `apps/v1`.
    pub fn versions_of(&self, group: &str, plural: &str) -> Vec<String> {
        self.every_version(group, plural).map(|resource| resource.api_version()).collect()
    }

    /// The stored built-in resources, one entry per group and plural.
    pub fn stored(&self) -> BTreeMap<GroupResource, Arc<Resource>> {
        let mut stored = BTreeMap::new();
        for resource in self.all() {
            if resource.storage == Storage::Stored && resource.defined.is_none() {
                let name = GroupResource::new(&resource.group, &resource.plural);
                stored.entry(name).or_insert_with(|| resource.clone());
            }
        }
        stored
    }

    /// The discovery documents that list all groups.
    pub(crate) fn root_discovery(&self) -> &Arc<RootDiscovery> {
        self.root_discovery.get_or_init(|| {
            let served = self.groups().into_iter().filter(|group| !group.resources.is_empty());
            let (core, named): (Vec<_>, Vec<_>) =
                served.map(|group| group.discovery().clone()).partition(|group| group.group["name"] == "");
            Arc::new(RootDiscovery::new(&core, &named))
        })
    }

    /// The built-in resources.
    pub fn built_in() -> Catalog {
        Catalog::new(api_catalog::catalog().iter().cloned())
    }

    /// Whether a version of a group exists.
    pub fn has_version(&self, group: &str, version: &str) -> bool {
        let resources = self.group(group).map(|group| group.resources.as_slice()).unwrap_or_default();
        resources.iter().any(|resource| resource.version == version)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::storage::keys::prefix_of;

    #[test]
    fn keys_are_upstreams() {
        for (group, plural, prefix) in [
            ("", "pods", "/registry/pods/"),
            ("", "services", "/registry/services/specs/"),
            ("", "endpoints", "/registry/services/endpoints/"),
            ("", "nodes", "/registry/minions/"),
            ("apps", "deployments", "/registry/deployments/"),
            ("coordination.k8s.io", "leases", "/registry/leases/"),
            ("networking.k8s.io", "ingresses", "/registry/ingress/"),
            ("rbac.authorization.k8s.io", "clusterroles", "/registry/clusterroles/"),
            (
                "apiextensions.k8s.io",
                "customresourcedefinitions",
                "/registry/apiextensions.k8s.io/customresourcedefinitions/",
            ),
            ("example.com", "pods", "/registry/example.com/pods/"),
        ] {
            assert_eq!(prefix_of(group, plural), prefix);
        }
        let stored = Catalog::built_in().stored();
        let prefixes: BTreeSet<String> =
            stored.keys().map(|key| prefix_of(&key.group, &key.plural)).collect();
        assert_eq!(prefixes.len(), stored.len(), "no two resources share a place");
        let within = |a: &String| prefixes.iter().any(|b| a != b && a.starts_with(b.as_str()));
        assert!(!prefixes.iter().any(within), "nor is one inside another's");
    }
}
