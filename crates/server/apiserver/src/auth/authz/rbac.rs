//! Role-based access control (RBAC): roles and bindings compiled into a table that is indexed by subject.
//!
//! A change to a role or binding updates only its own entries. Before a request is denied, the cache catches up and
//! the request is evaluated again, so a permission takes effect as soon as it is granted.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use api_machinery::field::{aggregate, go_quote};
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use offload::{RwLock, RwLockReadGuard};
use serde_json::Value;

use super::Verdict;
use super::rules::Rule;
use crate::types::name_index;
use crate::types::{Lookup, RequestInfo, UserInfo};

/// The group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
const RESOURCES: [&str; 4] = ["clusterroles", "clusterrolebindings", "roles", "rolebindings"];

/// The namespace, which is empty for cluster scope, and the name of a role or binding.
type ObjectKey = (String, String);

/// A role's key behind its hash. Many names share a long prefix, and a search would compare that again and again.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RoleKey {
    hash: u64,
    key: ObjectKey,
}

/// Why a `roleRef` grants nothing.
#[derive(Clone, Debug, thiserror::Error)]
enum RoleRefError {
    #[error("unsupported role reference kind: {}", go_quote(.0))]
    UnsupportedKind(String),
    #[error("{resource}.{GROUP} {} not found", go_quote(.name))]
    NotFound { resource: &'static str, name: String },
}

impl From<ObjectKey> for RoleKey {
    fn from(key: ObjectKey) -> RoleKey {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&key);
        RoleKey { hash, key }
    }
}

/// The role that a binding grants to one of its subjects.
#[derive(Debug)]
struct Grant {
    binding: String,
    /// The role, or why the reference is invalid.
    role: Result<RoleKey, RoleRefError>,
    /// The reason of a request that it allows.
    reason: String,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum SubjectKind {
    User,
    Group,
}

/// The grants in one namespace or in the whole cluster, by kind and name of the subject, in order of binding.
type Subjects = [BTreeMap<String, Vec<Grant>>; 2];

/// All roles, and all bindings by subject.
#[derive(Debug, Default)]
struct Table {
    /// The latest change of each of [`RESOURCES`] that it includes; `None` until it is filled.
    revisions: Option<[u64; 4]>,
    roles: BTreeMap<RoleKey, Arc<[Rule]>>,
    /// By namespace.
    grants: BTreeMap<String, Subjects>,
    /// The subjects of each binding, to find its grants.
    bindings: BTreeMap<ObjectKey, Vec<(SubjectKind, String)>>,
}

impl Table {
    /// Adds, replaces or removes an object of one of [`RESOURCES`].
    fn set(&mut self, resource: &str, namespace: &str, name: &str, object: Option<&Value>) {
        let key = (namespace.to_owned(), name.to_owned());
        match (resource.ends_with("bindings"), object) {
            (false, Some(role)) => {
                self.roles.insert(key.into(), Rule::of_role(role).into());
            }
            (false, None) => {
                self.roles.remove(&RoleKey::from(key));
            }
            (true, binding) => {
                self.remove_binding(&key);
                if let Some(binding) = binding {
                    self.add_binding(key, binding);
                }
            }
        }
    }

    fn add_binding(&mut self, key: ObjectKey, binding: &Value) {
        let (namespace, name) = &key;
        let kind = binding.str_at("/roleRef/kind");
        let role = binding.str_at("/roleRef/name");
        let origin = if namespace.is_empty() {
            format!("ClusterRoleBinding {}", go_quote(name))
        } else {
            format!("RoleBinding {}", go_quote(&format!("{name}/{namespace}")))
        };

        let mut subjects = Vec::new();
        for subject in binding.array_field("subjects") {
            let Some(subject) = read_subject(subject, namespace) else { continue };
            let reason =
                format!("RBAC: allowed by {origin} of {kind} {} to {}", go_quote(role), subject.description);

            let by_name = &mut self.grants.entry(namespace.clone()).or_default()[subject.kind as usize];
            let grants = by_name.entry(subject.name.clone()).or_insert_with(|| Vec::with_capacity(1));
            let position = grants.partition_point(|grant| grant.binding <= *name);
            grants.insert(
                position,
                Grant { binding: name.clone(), role: role_key(kind, role, namespace), reason },
            );
            subjects.push((subject.kind, subject.name));
        }

        self.bindings.insert(key, subjects);
    }

    fn remove_binding(&mut self, key: &ObjectKey) {
        let Some(subjects) = self.bindings.remove(key) else { return };
        let (namespace, name) = key;
        let Some(by_kind) = self.grants.get_mut(namespace) else { return };

        for (kind, subject) in subjects {
            let Some(grants) = by_kind[kind as usize].get_mut(&subject) else { continue };
            grants.retain(|grant| grant.binding != *name);
            if grants.is_empty() {
                by_kind[kind as usize].remove(&subject);
            }
        }

        if by_kind.iter().all(BTreeMap::is_empty) {
            self.grants.remove(namespace);
        }
    }

    /// Applies the changes since the table was last updated. Returns false if they are not known.
    fn catch_up(&mut self, lookup: &dyn Lookup) -> bool {
        // Read before the changes, so that a concurrent one is applied again next time.
        let now = changed_at(lookup);
        let Some(before) = self.revisions else { return false };

        for (index, resource) in RESOURCES.into_iter().enumerate() {
            if before[index] == now[index] {
                continue;
            }

            // The cache may have been in the middle of that revision.
            let Some(changes) = lookup.changes(GROUP, resource, before[index].saturating_sub(1)) else {
                return false;
            };
            if now[index] < before[index] {
                return false;
            }

            for (key, object) in changes {
                let (namespace, name) = key.split_once('/').unwrap_or(("", &key));
                self.set(resource, namespace, name, object.as_deref());
            }
        }

        self.revisions = Some(now);
        true
    }

    /// Every grant to the user, those for the whole cluster first.
    fn grants_to<'a>(&'a self, user: &'a UserInfo, namespace: &'a str) -> impl Iterator<Item = &'a Grant> {
        let cluster_wide = name_index::get(&self.grants, "");
        // Lazy, because a request that a cluster-wide grant allows needs no second lookup.
        let namespaced = std::iter::once_with(move || match namespace {
            "" => None,
            _ => name_index::get(&self.grants, namespace),
        });

        cluster_wide.into_iter().chain(namespaced.flatten()).flat_map(|[users, groups]| {
            let group_grants = user.groups.iter().filter_map(|group| groups.get(group));
            users.get(&user.name).into_iter().chain(group_grants).flatten()
        })
    }

    /// The rules of a role, or why there are none.
    fn rules(&self, role: &Result<RoleKey, RoleRefError>) -> Result<&Arc<[Rule]>, RoleRefError> {
        let role = role.as_ref().map_err(Clone::clone)?;
        let (namespace, name) = &role.key;
        let resource = if namespace.is_empty() { "clusterrole" } else { "role" };
        self.roles.get(role).ok_or_else(|| RoleRefError::NotFound { resource, name: name.clone() })
    }

    fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Verdict {
        let mut errors = Vec::new();
        for grant in self.grants_to(user, &info.namespace) {
            match self.rules(&grant.role) {
                Ok(rules) if rules.iter().any(|rule| rule.allows(info)) => {
                    return Verdict::Allow(grant.reason.clone());
                }
                Ok(_) => {}
                // Rules only add permissions, so a missing role does not end the search (upstream's
                // `VisitRulesFor`).
                Err(error) => errors.push(error),
            }
        }

        let reason = if errors.is_empty() { String::new() } else { format!("RBAC: {}", aggregate(&errors)) };
        Verdict::NoOpinion(reason)
    }
}

fn changed_at(lookup: &dyn Lookup) -> [u64; 4] {
    RESOURCES.map(|resource| lookup.changed_at(GROUP, resource))
}

/// The role that a binding in `namespace` refers to.
fn role_key(kind: &str, name: &str, namespace: &str) -> Result<RoleKey, RoleRefError> {
    match kind {
        "ClusterRole" => Ok((String::new(), name.to_owned()).into()),
        "Role" => Ok((namespace.to_owned(), name.to_owned()).into()),
        other => Err(RoleRefError::UnsupportedKind(other.to_owned())),
    }
}

/// The kind and name under which a subject authenticates, and how it is described.
pub(crate) struct BoundSubject {
    pub kind: SubjectKind,
    pub name: String,
    description: String,
}

pub(crate) fn read_subject(subject: &Value, namespace: &str) -> Option<BoundSubject> {
    let name = subject.str_field("name");
    match subject.str_field("kind") {
        "User" => Some(BoundSubject {
            kind: SubjectKind::User,
            name: name.to_owned(),
            description: format!("User {}", go_quote(name)),
        }),
        "Group" => Some(BoundSubject {
            kind: SubjectKind::Group,
            name: name.to_owned(),
            description: format!("Group {}", go_quote(name)),
        }),
        "ServiceAccount" => {
            // As in upstream's `appliesToUser`, the namespace defaults to the binding's, and a
            // ClusterRoleBinding has none.
            let own = subject.str_field("namespace");
            let namespace = if own.is_empty() { namespace } else { own };
            if namespace.is_empty() {
                return None;
            }

            Some(BoundSubject {
                kind: SubjectKind::User,
                name: format!("system:serviceaccount:{namespace}:{name}"),
                description: format!("ServiceAccount {}", go_quote(&format!("{name}/{namespace}"))),
            })
        }
        _ => None,
    }
}

/// The RBAC authorizer.
pub struct Rbac {
    lookup: Arc<dyn Lookup>,
    table: RwLock<Table>,
}

impl Rbac {
    pub fn new(lookup: Arc<dyn Lookup>) -> Rbac {
        Rbac { lookup, table: RwLock::default() }
    }

    fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read()
    }

    /// Brings the table up to date with the cache.
    async fn update(&self) -> Result<(), ApiError> {
        let lookup = &*self.lookup;
        let revisions = Some(changed_at(lookup));
        if self.table().revisions == revisions {
            return Ok(());
        }
        if self.table.write().catch_up(lookup) {
            return Ok(());
        }

        // Built without the lock, which cannot be held while a scan waits.
        let mut rebuilt = Table { revisions, ..Table::default() };
        for resource in RESOURCES {
            for object in lookup.scan(GROUP, resource, None, "").await?.flatten() {
                rebuilt.set(resource, meta::namespace(&object), meta::name(&object), Some(&object));
            }
        }

        let mut table = self.table.write();
        *table = rebuilt;
        // Another request may have seen later changes already. If they are not known, the next one rebuilds.
        table.catch_up(lookup);
        Ok(())
    }

    pub async fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Result<Verdict, ApiError> {
        self.update().await?;
        let verdict = self.table().decide(user, info);
        if matches!(verdict, Verdict::Allow(_)) {
            return Ok(verdict);
        }

        // The permission may have been granted a moment ago.
        self.lookup.wait_until_fresh().await?;
        self.update().await?;
        Ok(self.table().decide(user, info))
    }

    /// The rules that a binding of a role can grant; `None` if there is no such role.
    pub async fn role_rules(
        &self,
        kind: &str,
        name: &str,
        namespace: &str,
    ) -> Result<Option<Arc<[Rule]>>, ApiError> {
        self.lookup.wait_until_fresh().await?;
        self.update().await?;
        Ok(role_key(kind, name, namespace).ok().and_then(|role| self.table().roles.get(&role).cloned()))
    }

    /// All rules that apply to a user in a namespace, or in the whole cluster if that is empty, and the errors of bindings
    /// whose role is missing.
    pub async fn rules(
        &self,
        user: &UserInfo,
        namespace: &str,
    ) -> Result<(Vec<Rule>, Vec<String>), ApiError> {
        self.lookup.wait_until_fresh().await?;
        self.update().await?;

        let table = self.table();
        let mut rules = Vec::new();
        let mut errors = Vec::new();
        for grant in table.grants_to(user, namespace) {
            match table.rules(&grant.role) {
                Ok(found) => rules.extend(found.iter().cloned()),
                Err(error) => errors.push(error.to_string()),
            }
        }
        Ok((rules, errors))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use serde_json::json;

    fn table() -> Table {
        let role = |namespace: &str, name: &str, verb: &str| {
            Arc::new(json!({
                "metadata": {"name": name, "namespace": namespace},
                "rules": [{"verbs": [verb], "apiGroups": [""], "resources": ["pods"]}],
            }))
        };
        let binding = |namespace: &str, kind: &str, role: &str, subject: Value| {
            Arc::new(json!({
                "metadata": {"name": format!("to-{role}"), "namespace": namespace},
                "roleRef": {"kind": kind, "name": role}, "subjects": [subject],
            }))
        };
        let group = json!({"kind": "Group", "name": "readers"});
        let mut table = Table::default();
        for (resource, object) in [
            ("clusterroles", role("", "reader", "get")),
            ("roles", role("a", "writer", "create")),
            ("clusterrolebindings", binding("", "ClusterRole", "reader", group)),
            ("rolebindings", binding("a", "Role", "writer", json!({"kind": "ServiceAccount", "name": "sa"}))),
            ("rolebindings", binding("b", "ClusterRole", "reader", json!({"kind": "User", "name": "ann"}))),
            ("rolebindings", binding("b", "Role", "writer", json!({"kind": "User", "name": "ann"}))),
        ] {
            table.set(resource, meta::namespace(&object), meta::name(&object), Some(&object));
        }
        table
    }

    #[test]
    fn removing_all_objects_leaves_nothing() {
        let mut table = table();
        table.set("rolebindings", "b", "to-reader", None);
        assert_eq!(
            table.grants_to(&UserInfo::new("ann", &[]), "b").map(|grant| &*grant.binding).collect::<Vec<_>>(),
            ["to-writer"]
        );
        table.set("roles", "a", "writer", None);
        table.set("clusterroles", "", "reader", None);
        for (namespace, name) in [("", "to-reader"), ("a", "to-writer"), ("b", "to-writer")] {
            table.set("rolebindings", namespace, name, None);
        }
        assert_eq!((table.roles.len(), table.grants.len(), table.bindings.len()), (0, 0, 0));
    }

    #[test]
    fn bindings_apply_in_their_scope() {
        let table = table();
        let reader = UserInfo::new("x", &["readers"]);
        let account = UserInfo::new("system:serviceaccount:a:sa", &[]);
        let ann = UserInfo::new("ann", &[]);
        let broken = "RBAC: role.rbac.authorization.k8s.io \"writer\" not found";
        let by_group = "RBAC: allowed by ClusterRoleBinding \"to-reader\" of ClusterRole \"reader\" to Group \"readers\"";
        let by_account =
            "RBAC: allowed by RoleBinding \"to-writer/a\" of Role \"writer\" to ServiceAccount \"sa/a\"";
        let cases = [
            (&reader, "get", "", true, by_group),
            (&reader, "get", "z", true, by_group),
            (&reader, "create", "a", false, ""),
            (&account, "create", "a", true, by_account),
            (&account, "create", "b", false, ""),
            (&account, "create", "", false, ""),
            (&ann, "create", "b", false, broken),
            (&ann, "get", "a", false, ""),
        ];
        for (user, verb, namespace, allowed, reason) in cases {
            let info = RequestInfo {
                verb: verb.into(),
                resource: "pods".into(),
                namespace: namespace.into(),
                is_resource: true,
                ..RequestInfo::default()
            };
            let want =
                if allowed { Verdict::Allow(reason.into()) } else { Verdict::NoOpinion(reason.into()) };
            assert_eq!(table.decide(user, &info), want, "{} {verb} in {namespace:?}", user.name);
        }
        let info = RequestInfo {
            verb: "get".into(),
            resource: "pods".into(),
            namespace: "b".into(),
            is_resource: true,
            ..Default::default()
        };
        assert!(
            matches!(table.decide(&ann, &info), Verdict::Allow(_)),
            "one broken binding does not hide another"
        );
    }

    #[test]
    fn the_role_name_of_other_cloud_controller_managers_is_free() {
        let mut table = Table::default();
        let defaults = crate::auth::authz::bootstrap_policy::objects();
        for role in defaults.iter().filter(|object| meta::kind(object) == "ClusterRole") {
            table.set("clusterroles", "", meta::name(role), Some(role));
        }

        assert!(table.rules(&role_key("ClusterRole", "skiff:cloud-controller-manager", "")).is_ok());
        assert!(table.rules(&role_key("ClusterRole", "system:cloud-controller-manager", "")).is_err());
    }

    /// A cache that is one binding behind until it is asked to catch up.
    struct Behind(std::sync::atomic::AtomicBool);

    #[async_trait::async_trait]
    impl Lookup for Behind {
        async fn get(&self, _: &str, _: &str, _: &str, _: &str) -> Result<Option<Arc<Value>>, ApiError> {
            Ok(None)
        }

        async fn list(&self, _: &str, plural: &str, _: Option<&str>) -> Result<Vec<Arc<Value>>, ApiError> {
            let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]);
            let role = json!({"metadata": {"name": "r"}, "rules": rules});
            let subjects = json!([{"kind": "User", "name": "ann"}]);
            let reference = json!({"kind": "ClusterRole", "name": "r"});
            let binding = json!({"metadata": {"name": "b"}, "roleRef": reference, "subjects": subjects});
            Ok(match plural {
                "clusterroles" => vec![Arc::new(role)],
                "clusterrolebindings" if self.caught_up() => vec![Arc::new(binding)],
                _ => Vec::new(),
            })
        }

        fn changed_at(&self, _: &str, _: &str) -> u64 {
            u64::from(self.caught_up())
        }

        async fn wait_until_fresh(&self) -> Result<(), ApiError> {
            self.0.store(true, std::sync::atomic::Ordering::SeqCst);
            Ok(())
        }
    }

    impl Behind {
        fn caught_up(&self) -> bool {
            self.0.load(std::sync::atomic::Ordering::SeqCst)
        }
    }

    #[tokio::test]
    async fn a_new_grant_takes_effect_at_once() {
        let rbac = Rbac::new(Arc::new(Behind(false.into())));
        let info = RequestInfo {
            verb: "get".into(),
            resource: "pods".into(),
            is_resource: true,
            ..RequestInfo::default()
        };
        let verdict = rbac.decide(&UserInfo::new("bob", &[]), &info).await.expect("decided");
        assert_eq!(verdict, Verdict::NoOpinion(String::new()));
        let rbac = Rbac::new(Arc::new(Behind(false.into())));
        let verdict = rbac.decide(&UserInfo::new("ann", &[]), &info).await.expect("decided");
        assert!(matches!(verdict, Verdict::Allow(_)), "{verdict:?}");
    }

    /// At revision N there are N bindings. Counts the bindings that are read.
    #[derive(Default)]
    struct Growing {
        revision: AtomicU64,
        read: AtomicU64,
    }

    impl Growing {
        fn bindings(&self, plural: &str, after: u64) -> Vec<Arc<Value>> {
            let binding = |number: u64| {
                self.read.fetch_add(1, Relaxed);
                let subjects = json!([{"kind": "User", "name": number.to_string()}]);
                let reference = json!({"kind": "ClusterRole", "name": "r"});
                Arc::new(
                    json!({"metadata": {"name": number.to_string()}, "roleRef": reference, "subjects": subjects}),
                )
            };
            (after + 1..=self.changed_at(GROUP, plural)).map(binding).collect()
        }
    }

    #[async_trait::async_trait]
    impl Lookup for Growing {
        async fn get(&self, _: &str, _: &str, _: &str, _: &str) -> Result<Option<Arc<Value>>, ApiError> {
            Ok(None)
        }

        async fn list(&self, _: &str, plural: &str, _: Option<&str>) -> Result<Vec<Arc<Value>>, ApiError> {
            let role =
                json!({"metadata": {"name": "r"}, "rules": [{"verbs": ["get"], "nonResourceURLs": ["*"]}]});
            Ok(if plural == "clusterroles" { vec![Arc::new(role)] } else { self.bindings(plural, 0) })
        }

        fn changes(&self, _: &str, plural: &str, after: u64) -> Option<Vec<crate::types::ChangedObject>> {
            let changed = self.bindings(plural, after).into_iter();
            Some(changed.map(|binding| (meta::name(&binding).into(), Some(binding))).collect())
        }

        fn changed_at(&self, _: &str, plural: &str) -> u64 {
            if plural == "clusterrolebindings" { self.revision.load(Relaxed) } else { 0 }
        }

        async fn wait_until_fresh(&self) -> Result<(), ApiError> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_new_binding_is_read_without_the_others() {
        let lookup = Arc::new(Growing::default());
        let rbac = Rbac::new(lookup.clone());
        let info = RequestInfo { verb: "get".into(), ..RequestInfo::default() };
        for revision in 1..=200_u64 {
            lookup.revision.store(revision, Relaxed);
            let verdict =
                rbac.decide(&UserInfo::new(&revision.to_string(), &[]), &info).await.expect("decided");
            assert!(matches!(verdict, Verdict::Allow(_)), "{verdict:?}");
        }
        assert!(lookup.read.load(Relaxed) <= 400);
    }
}
