//! Whether a user could read an object when it changed, according to the versions of roles and bindings.
//!
//! Only a version that the cache or a record of the history proves counts, so a missing record can hide a change, but never
//! show one. Aggregation needs no rule of its own, because its controller writes the rules into the ClusterRole.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::auth::authz::rbac::{self, SubjectKind};
use crate::auth::authz::rules::Rule;
use crate::storage::keys;
use crate::storage::watch::{Cache, CachedObject, Selection};
use crate::types::history::{ChangeFilter, ObjectChange, PastAccess};
use crate::types::{RequestInfo, UserInfo};

/// A set of revisions, as ranges that do not touch: the start of each, and its end, which is excluded.
#[derive(Clone, Debug, Default)]
struct Periods(BTreeMap<u64, u64>);

impl Periods {
    fn insert(&mut self, mut start: u64, mut end: u64) {
        if start >= end {
            return;
        }
        while let Some((&other_start, &other_end)) = self.0.range(..=end).next_back()
            && other_end >= start
        {
            self.0.remove(&other_start);
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.0.insert(start, end);
    }

    fn insert_overlap(&mut self, one: &Periods, other: &Periods) {
        for (&start, &end) in &one.0 {
            let overlapping = other.0.range(..end).rev().take_while(|(_, other_end)| **other_end > start);
            for (&other_start, &other_end) in overlapping {
                self.insert(start.max(other_start), end.min(other_end));
            }
        }
    }

    /// A change has the states before and after its revision, so both must be in a period.
    fn surround(&self, revision: u64) -> bool {
        self.0.range(..revision).next_back().is_some_and(|(_, end)| revision < *end)
    }
}

/// A role's namespace, which is empty for a ClusterRole, and its name.
type RoleName = (String, String);

/// What is known of a user's permission for one request.
#[derive(Clone, Debug)]
pub struct RbacEvidence {
    user: UserInfo,
    request: RequestInfo,
    /// The store's prefixes of the roles and bindings that can apply.
    prefixes: Vec<String>,
    /// When each role allowed the request.
    roles: BTreeMap<RoleName, Periods>,
    /// When each role was bound to the user's name, and to one of the groups that the user has now.
    bound_by_name: BTreeMap<RoleName, Periods>,
    bound_by_group: BTreeMap<RoleName, Periods>,
}

impl RbacEvidence {
    /// Evidence of nothing, which accepts none from the history either.
    pub fn none(user: &UserInfo, request: &RequestInfo) -> RbacEvidence {
        RbacEvidence {
            user: user.clone(),
            request: request.clone(),
            prefixes: Vec::new(),
            roles: BTreeMap::new(),
            bound_by_name: BTreeMap::new(),
            bound_by_group: BTreeMap::new(),
        }
    }

    /// Starts with the current roles and bindings, each of which holds since its last change.
    pub fn from_cache(
        cache: &Cache,
        user: &UserInfo,
        request: &RequestInfo,
    ) -> Result<RbacEvidence, ApiError> {
        let mut resources = vec![("clusterroles", ""), ("clusterrolebindings", "")];
        if !request.namespace.is_empty() {
            resources.extend(["roles", "rolebindings"].map(|plural| (plural, request.namespace.as_str())));
        }

        let mut evidence = RbacEvidence::none(user, request);
        for (plural, namespace) in resources {
            let Some(objects) = cache.by_name(rbac::GROUP, plural) else { continue };
            let prefix = keys::prefix_of(rbac::GROUP, plural) + &keys::key(namespace, "");
            evidence.prefixes.push(prefix);
            for object in objects.list(&Selection::parse(objects.resource(), namespace, "", "")?) {
                evidence.add_stored(&object, u64::MAX);
            }
        }
        Ok(evidence)
    }

    fn add_stored(&mut self, object: &CachedObject, until: u64) {
        // One that is unreadable grants nothing.
        if let Some(value) = object.shared_value() {
            self.add_version(&value, object.revision, until);
        }
    }

    /// Adds a role or a binding as it was between two revisions.
    fn add_version(&mut self, object: &Value, start: u64, end: u64) {
        let namespace = meta::namespace(object);
        if Rule::of_role(object).iter().any(|rule| rule.allows(&self.request)) {
            let role = (namespace.to_owned(), meta::name(object).to_owned());
            self.roles.entry(role).or_default().insert(start, end);
        }

        let role_namespace = match object.str_at("/roleRef/kind") {
            "ClusterRole" => "",
            "Role" => namespace,
            _ => return,
        };
        for subject in object.array_field("subjects") {
            let Some(subject) = rbac::read_subject(subject, namespace) else { continue };
            let bound = match subject.kind {
                SubjectKind::User if subject.name == self.user.name => &mut self.bound_by_name,
                SubjectKind::Group if self.user.in_group(&subject.name) => &mut self.bound_by_group,
                _ => continue,
            };
            let role = (role_namespace.to_owned(), object.str_at("/roleRef/name").to_owned());
            bound.entry(role).or_default().insert(start, end);
        }
    }

    /// When one of these roles was bound and allowed the request.
    fn granted(&self, bound: &BTreeMap<RoleName, Periods>) -> Periods {
        let mut granted = Periods::default();
        for (role, while_bound) in bound {
            if let Some(while_allowed) = self.roles.get(role) {
                granted.insert_overlap(while_bound, while_allowed);
            }
        }
        granted
    }
}

impl PastAccess for RbacEvidence {
    fn depends_on(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    fn evaluate(&self, changes: &mut dyn Iterator<Item = ObjectChange>) -> ChangeFilter {
        let mut evidence = self.clone();
        let mut first_own_changes = BTreeMap::new();
        for change in changes {
            if let Some((revision, state)) = change.before
                && self.depends_on(change.key.as_bytes())
            {
                evidence.add_stored(&CachedObject::new(&change.key, state, revision), change.revision);
            }
            if change.user == self.user.name {
                let first = first_own_changes.entry(change.key).or_insert(change.revision);
                *first = change.revision.min(*first);
            }
        }

        let by_name = evidence.granted(&evidence.bound_by_name);
        let by_group = evidence.granted(&evidence.bound_by_group);
        Box::new(move |change| {
            // Nothing records when a user joined a group. The only sign is that the user has written this object.
            let was_member =
                first_own_changes.get(&change.key).is_some_and(|first| *first <= change.revision);
            by_name.surround(change.revision) || (was_member && by_group.surround(change.revision))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn role(verb: &str) -> Value {
        json!({"metadata": {"name": "r"}, "rules": [{"verbs": [verb], "apiGroups": [""], "resources": ["secrets"]}]})
    }

    fn binding(kind: &str, name: &str) -> Value {
        json!({
            "metadata": {"name": "b", "namespace": "shop"},
            "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": kind, "name": name}],
        })
    }

    /// Which of the revisions 1 to 9 of a Secret ann sees, who is in `team` and wrote revision 6.
    fn visible(versions: &[(Value, u64, u64)]) -> Vec<u64> {
        let user =
            UserInfo { name: "ann".to_owned(), groups: vec!["team".to_owned()], ..UserInfo::default() };
        let request = RequestInfo {
            verb: "get".to_owned(),
            resource: "secrets".to_owned(),
            is_resource: true,
            ..RequestInfo::default()
        };
        let mut evidence = RbacEvidence::none(&user, &request);
        for (object, start, end) in versions {
            evidence.add_version(object, *start, *end);
        }

        let change = |revision| ObjectChange {
            key: "/secret".to_owned(),
            revision,
            time: jiff::Timestamp::UNIX_EPOCH,
            user: if revision == 6 { "ann" } else { "bob" }.to_owned(),
            manager: String::new(),
            before: None,
            after: None,
        };
        let is_visible = evidence.evaluate(&mut (1..10).map(change));
        (1..10).filter(|revision| is_visible(&change(*revision))).collect()
    }

    #[test]
    fn a_change_is_visible_only_while_a_binding_and_its_role_are_known_to_have_allowed_it() {
        const NOW: u64 = u64::MAX;
        let reader = || (role("get"), 0, NOW);
        let ann = |start, end| (binding("User", "ann"), start, end);

        assert_eq!(visible(&[reader(), ann(7, NOW)]), [8, 9], "a new binding");
        assert_eq!(
            visible(&[reader(), (binding("User", "bob"), 1, 7), ann(7, NOW)]),
            [8, 9],
            "a new subject"
        );
        assert_eq!(
            visible(&[(role("create"), 0, 7), (role("get"), 7, NOW), ann(0, NOW)]),
            [8, 9],
            "a new rule"
        );
        assert_eq!(visible(&[reader(), ann(7, NOW), ann(5, 7)]), [6, 7, 8, 9], "an edit that kept her");
        assert_eq!(visible(&[reader(), ann(7, NOW), ann(1, 4)]), [2, 3, 8, 9], "a gap");
        assert_eq!(visible(&[reader(), (binding("Group", "team"), 0, NOW)]), [6, 7, 8, 9], "her group");
        assert_eq!(visible(&[reader(), (binding("Group", "team"), 8, NOW)]), [9], "her group, bound later");
        assert!(visible(&[reader(), (binding("Group", "ann"), 0, NOW)]).is_empty());
        assert!(visible(&[ann(0, NOW)]).is_empty());
    }
}
