//! RBAC policy rules: parsing, matching against requests, coverage of other rules, and their form in errors. Pure.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::go_quote;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value};
use small_code::CollectBTree;

use crate::types::RequestInfo;

/// The wildcard in any list of a rule.
const ALL: &str = "*";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub verbs: Vec<String>,
    pub groups: Vec<String>,
    /// Plural names, `pods/log` or `*/scale`.
    pub resources: Vec<String>,
    /// Only objects of these names; empty means all.
    pub names: Vec<String>,
    /// Paths that name no resource, with `*` at the end for everything below.
    pub urls: Vec<String>,
}

impl Rule {
    pub fn from_value(rule: &Value) -> Rule {
        let list = |field: &str| -> Vec<String> {
            rule.array_field(field).iter().filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Rule {
            verbs: list("verbs"),
            groups: list("apiGroups"),
            resources: list("resources"),
            names: list("resourceNames"),
            urls: list("nonResourceURLs"),
        }
    }

    /// The rules of a cluster administrator.
    pub fn everything() -> [Rule; 2] {
        let all = || vec!["*".to_owned()];
        [
            Rule { verbs: all(), groups: all(), resources: all(), ..Rule::default() },
            Rule { verbs: all(), urls: all(), ..Rule::default() },
        ]
    }

    pub fn of_role(role: &Value) -> Vec<Rule> {
        role.array_field("rules").iter().map(Rule::from_value).collect()
    }

    /// As JSON. Empty lists are omitted, except for the required `verbs`.
    pub fn to_value(&self) -> Value {
        let mut rule = Map::new();
        for (field, list) in self.fields() {
            if !list.is_empty() {
                rule.insert(field.to_owned(), list.iter().map(String::as_str).collect::<Vec<_>>().into());
            }
        }
        rule.entry("verbs").or_insert_with(|| Value::Array(Vec::new()));
        Value::Object(rule)
    }

    fn fields(&self) -> [(&'static str, &Vec<String>); 5] {
        [
            ("apiGroups", &self.groups),
            ("resources", &self.resources),
            ("nonResourceURLs", &self.urls),
            ("resourceNames", &self.names),
            ("verbs", &self.verbs),
        ]
    }

    pub fn allows(&self, info: &RequestInfo) -> bool {
        if !info.is_resource {
            return contains_or_wildcard(&self.verbs, &info.verb)
                && self.urls.iter().any(|url| url_covers(url, &info.path));
        }
        contains_or_wildcard(&self.verbs, &info.verb)
            && contains_or_wildcard(&self.groups, &info.api_group)
            && self.allows_resource(&info.resource, &info.subresource)
            && (self.names.is_empty() || self.names.contains(&info.name))
    }

    /// Names may contain slashes, since some permissions are for signers or other non-resources.
    fn allows_resource(&self, resource: &str, subresource: &str) -> bool {
        let covers_parent = |parent: &str| parent == resource || parent == ALL;
        self.resources.iter().any(|allowed| match subresource {
            _ if allowed == ALL => true,
            "" => allowed == resource,
            _ => allowed
                .strip_suffix(subresource)
                .and_then(|rest| rest.strip_suffix('/'))
                .is_some_and(covers_parent),
        })
    }

    /// The rule as upstream writes it: `{APIGroups:["apps"], Resources:["deployments"], Verbs:["get" "list"]}`.
    pub fn describe(&self) -> String {
        let names = ["APIGroups", "Resources", "NonResourceURLs", "ResourceNames", "Verbs"];
        let parts: Vec<String> = names
            .iter()
            .zip(self.fields())
            .filter(|(_, (_, list))| !list.is_empty())
            .map(|(name, (_, list))| format!("{name}:{}", go_list(list)))
            .collect();
        format!("{{{}}}", parts.join(", "))
    }

    /// The number of single permissions that the rule stands for.
    pub fn combinations(&self) -> usize {
        let objects = (self.groups.len() * self.resources.len()).saturating_mul(self.names.len().max(1));
        objects.saturating_add(self.urls.len()).saturating_mul(self.verbs.len())
    }

    /// Splits the rule into rules of one verb and one target each, like upstream's `BreakdownRule`.
    fn split(&self) -> Vec<Rule> {
        let one = |text: &String| vec![text.clone()];
        let names: Vec<Vec<String>> =
            if self.names.is_empty() { vec![Vec::new()] } else { self.names.iter().map(one).collect() };

        let mut split = Vec::new();
        for verb in &self.verbs {
            for group in &self.groups {
                for resource in &self.resources {
                    for names in &names {
                        split.push(Rule {
                            verbs: one(verb),
                            groups: one(group),
                            resources: one(resource),
                            names: names.clone(),
                            urls: Vec::new(),
                        });
                    }
                }
            }
            for url in &self.urls {
                split.push(Rule { verbs: one(verb), urls: one(url), ..Rule::default() });
            }
        }
        split
    }

    /// Whether everything that `part` allows is allowed by this rule.
    pub fn covers(&self, part: &Rule) -> bool {
        part.verbs.iter().all(|verb| contains_or_wildcard(&self.verbs, verb))
            && part.groups.iter().all(|group| contains_or_wildcard(&self.groups, group))
            && part.resources.iter().all(|resource| self.covers_resource(resource))
            && self.covers_names(&part.names)
            && part.urls.iter().all(|url| self.urls.iter().any(|granted| url_covers(granted, url)))
    }

    /// An empty list means all names, so only another empty list covers it.
    fn covers_names(&self, names: &[String]) -> bool {
        self.names.is_empty() || (!names.is_empty() && names.iter().all(|name| self.names.contains(name)))
    }

    fn covers_resource(&self, resource: &str) -> bool {
        if contains_or_wildcard(&self.resources, resource) {
            return true;
        }
        let Some((_, subresource)) = resource.split_once('/') else { return false };
        self.resources.iter().any(|granted| granted.strip_prefix("*/") == Some(subresource))
    }
}

fn contains_or_wildcard(list: &[String], item: &str) -> bool {
    list.iter().any(|granted| granted == ALL || granted == item)
}

fn url_covers(pattern: &str, path: &str) -> bool {
    pattern == ALL
        || pattern == path
        || pattern.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

/// A list as Go's `%q` writes it.
pub fn go_list<T: AsRef<str>>(list: &[T]) -> String {
    let quoted: Vec<String> = list.iter().map(|item| go_quote(item.as_ref())).collect();
    format!("[{}]", quoted.join(" "))
}

/// Describes, in order, the permissions in `wanted` that `held` lacks; empty if all are covered.
pub fn missing_permissions<'a>(held: impl Iterator<Item = &'a Rule> + Clone, wanted: &[Rule]) -> Vec<String> {
    let mut verbs_by_target: BTreeMap<[Vec<String>; 4], Vec<String>> = BTreeMap::new();
    for part in wanted.iter().flat_map(Rule::split) {
        if held.clone().any(|rule| rule.covers(&part)) {
            continue;
        }
        let verbs = verbs_by_target.entry([part.groups, part.resources, part.names, part.urls]).or_default();
        for verb in part.verbs {
            if !verbs.contains(&verb) {
                verbs.push(verb);
            }
        }
    }

    let described: BTreeSet<String> = verbs_by_target
        .into_iter()
        .map(|([groups, resources, names, urls], verbs)| {
            Rule { verbs, groups, resources, names, urls }.describe()
        })
        .collect_btree();
    described.into_iter().collect()
}

/// Describes the permissions that the `old` policy rules grant and the `new` ones do not.
pub fn lost_permissions(old: &[Value], new: &[Value]) -> Vec<String> {
    // A larger rule is not split into its single permissions, and counts as lost if it has changed.
    const MAX_COMBINATIONS: usize = 10_000;

    let held = Vec::from_iter(new.iter().map(Rule::from_value));
    let mut lost = Vec::new();
    for rule in old.iter().filter(|rule| !new.contains(rule)).map(Rule::from_value) {
        if rule.combinations() > MAX_COMBINATIONS {
            lost.push(rule.describe());
        } else {
            lost.extend(missing_permissions(held.iter(), &[rule]));
        }
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> Rule {
        let mut lists = text.split(' ').map(|list| -> Vec<String> {
            let items = list.split(',').filter(|item| *item != "-");
            items.map(|item| if item == "core" { String::new() } else { item.to_owned() }).collect()
        });
        let mut next = || lists.next().unwrap_or_default();
        Rule { verbs: next(), groups: next(), resources: next(), names: next(), urls: next() }
    }

    fn info(text: &str) -> RequestInfo {
        let words: Vec<&str> = text.split(' ').collect();
        if let [verb, path] = words[..] {
            return RequestInfo { verb: verb.into(), path: path.into(), ..RequestInfo::default() };
        }
        let (resource, subresource) = words[2].split_once('/').unwrap_or((words[2], ""));
        RequestInfo {
            verb: words[0].into(),
            api_group: if words[1] == "core" { "" } else { words[1] }.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            name: words.get(3).copied().unwrap_or_default().into(),
            is_resource: true,
            ..RequestInfo::default()
        }
    }

    #[test]
    fn rules_match_requests() {
        let table = [
            ("get core pods", "get core pods", true),
            ("get core pods", "get core pods/log", false),
            ("get core pods/log", "get core pods/log", true),
            ("get core pods/log", "get core pods", false),
            ("get core *", "get core pods/log", true),
            ("get * */scale", "get apps deployments/scale", true),
            ("get * */scale", "get apps deployments/status", false),
            ("get * */scale", "get apps deployments", false),
            ("* * *", "escalate rbac clusterroles x", true),
            ("get core secrets a,b", "get core secrets b", true),
            ("get core secrets a,b", "get core secrets c", false),
            ("get core secrets a,b", "list core secrets", false),
            ("get apps deployments", "get core deployments", false),
            ("* * *", "get /healthz", false),
            ("get - - - /api/*", "get /api/v1", true),
            ("get - - - /api/*", "get /apis", false),
            ("get - - - *", "get /apis", true),
            ("get - - - /healthz", "get /healthz/etcd", false),
            ("get - - - /healthz", "post /healthz", false),
        ];
        for (held, requested, want) in table {
            assert_eq!(rule(held).allows(&info(requested)), want, "{held}: {requested}");
        }
    }

    #[test]
    fn missing_permissions_are_listed() {
        let table: [(&[&str], &str, &[&str]); 9] = [
            (&["get,list core pods"], "get core pods", &[]),
            (&["get core pods", "list core pods"], "get,list core pods", &[]),
            (&["* * *"], "escalate,bind rbac clusterroles x", &[]),
            (
                &["get core pods"],
                "get,list,watch core pods",
                &["{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"list\" \"watch\"]}"],
            ),
            (
                &["get core secrets a"],
                "get core secrets",
                &["{APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}"],
            ),
            (&["get core secrets"], "get core secrets a", &[]),
            (&["update apps */scale"], "update apps deployments/scale", &[]),
            (
                &["update apps deployments/scale"],
                "update apps */scale",
                &["{APIGroups:[\"apps\"], Resources:[\"*/scale\"], Verbs:[\"update\"]}"],
            ),
            (&["get - - - /a/*"], "get - - - /a/b,/b", &["{NonResourceURLs:[\"/b\"], Verbs:[\"get\"]}"]),
        ];
        for (held, wanted, want) in table {
            let held: Vec<Rule> = held.iter().map(|text| rule(text)).collect();
            assert_eq!(missing_permissions(held.iter(), &[rule(wanted)]), want, "{wanted}");
        }
    }

    #[test]
    fn rules_round_trip() {
        let rule = rule("get,list apps deployments a");
        assert_eq!(Rule::from_value(&rule.to_value()), rule);
        assert_eq!(
            rule.describe(),
            "{APIGroups:[\"apps\"], Resources:[\"deployments\"], ResourceNames:[\"a\"], Verbs:[\"get\" \"list\"]}"
        );
    }
}
