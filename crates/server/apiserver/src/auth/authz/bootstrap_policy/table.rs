//! Parses the role tables in this directory. They are compiled in, so a malformed one is a bug that the tests catch.

use serde_json::{Value, json};

use crate::auth::authz::rbac::GROUP;
use crate::auth::authz::rules::Rule;

const READ: [&str; 3] = ["get", "list", "watch"];
const WRITE: [&str; 5] = ["create", "delete", "deletecollection", "patch", "update"];
const EVENTS: &str = "create,patch,update core,events.k8s.io events";

/// A role and its binding.
#[derive(Clone, Debug, Default)]
pub struct RoleEntry {
    pub namespace: Option<String>,
    pub name: String,
    /// The binding's name, where it differs.
    pub binding: Option<String>,
    /// `None` for roles without a binding.
    pub subjects: Option<Vec<Subject>>,
    /// The aggregated role that includes it.
    pub aggregates_to: Option<String>,
    /// The aggregation label that it selects.
    pub aggregation_label: Option<String>,
    pub rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    User(String),
    Group(String),
    ServiceAccount { namespace: String, name: String },
}

impl Subject {
    fn parse(text: &str) -> Option<Subject> {
        let (kind, name) = text.split_once(':')?;
        Some(match kind {
            "user" => Subject::User(name.to_owned()),
            "group" => Subject::Group(name.to_owned()),
            "sa" => {
                let (namespace, name) = name.split_once('/')?;
                Subject::ServiceAccount { namespace: namespace.to_owned(), name: name.to_owned() }
            }
            _ => return None,
        })
    }

    /// The subject as written in a binding.
    pub fn to_value(&self) -> Value {
        match self {
            Subject::User(name) => json!({"apiGroup": GROUP, "kind": "User", "name": name}),
            Subject::Group(name) => json!({"apiGroup": GROUP, "kind": "Group", "name": name}),
            Subject::ServiceAccount { namespace, name } => {
                json!({"kind": "ServiceAccount", "name": name, "namespace": namespace})
            }
        }
    }
}

pub fn cluster_roles() -> Vec<RoleEntry> {
    parse(include_str!("cluster_roles.txt"))
}

pub fn controller_roles() -> Vec<RoleEntry> {
    parse(include_str!("controller_roles.txt"))
}

pub fn namespace_roles() -> Vec<RoleEntry> {
    parse(include_str!("namespace_roles.txt"))
}

fn parse(text: &str) -> Vec<RoleEntry> {
    let mut entries: Vec<RoleEntry> = Vec::new();
    for line in text.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let Some(first) = words.first().filter(|word| !word.starts_with('#')) else { continue };
        if !line.starts_with(' ') {
            entries.push(parse_entry(line, &words));
            continue;
        }

        let last = entries.last_mut().unwrap_or_else(|| panic!("a rule before the first role: {line}"));
        match (*first, &words[1..]) {
            ("to", ["nobody"]) => last.subjects = Some(Vec::new()),
            ("to", subjects) => {
                let subjects: Option<Vec<Subject>> =
                    subjects.iter().map(|word| Subject::parse(word)).collect();
                last.subjects = Some(subjects.unwrap_or_else(|| panic!("not a subject: {line}")));
            }
            _ => last.rules.push(parse_rule(line)),
        }
    }
    entries
}

fn parse_entry(line: &str, words: &[&str]) -> RoleEntry {
    let (kind, name) = match words {
        [kind, name, ..] => (*kind, *name),
        _ => panic!("a role without a name: {line}"),
    };

    let mut entry = RoleEntry { name: name.to_owned(), ..RoleEntry::default() };
    if kind == "controller" {
        entry.name = format!("system:controller:{name}");
        entry.subjects = Some(vec![Subject::ServiceAccount {
            namespace: "kube-system".to_owned(),
            name: name.to_owned(),
        }]);
        if words.get(2) == Some(&"events") {
            entry.rules.push(parse_rule(EVENTS));
        }
        return entry;
    }

    if let Some((namespace, name)) = name.split_once('/') {
        entry.namespace = Some(namespace.to_owned());
        entry.name = name.to_owned();
    }
    for pair in words[2..].chunks(2) {
        match pair {
            ["of", aggregated_role] => entry.aggregation_label = Some((*aggregated_role).to_owned()),
            ["into", aggregated_role] => entry.aggregates_to = Some((*aggregated_role).to_owned()),
            ["as", name] => entry.binding = Some((*name).to_owned()),
            _ => panic!("not understood: {line}"),
        }
    }
    entry
}

fn parse_rule(line: &str) -> Rule {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (verbs, rest) = words.split_first().unwrap_or_else(|| panic!("an empty rule"));
    let verbs = verbs
        .split(',')
        .flat_map(|verb| match verb {
            "read" => READ.to_vec(),
            "write" => WRITE.to_vec(),
            other => vec![other],
        })
        .map(str::to_owned)
        .collect();

    match rest {
        ["url", urls] => Rule { verbs, urls: parse_list(urls), ..Rule::default() },
        [groups, resources] => {
            Rule { verbs, groups: parse_list(groups), resources: parse_list(resources), ..Rule::default() }
        }
        [groups, resources, names] => Rule {
            verbs,
            groups: parse_list(groups),
            resources: parse_list(resources),
            names: parse_list(names),
            urls: Vec::new(),
        },
        _ => panic!("not a rule: {line}"),
    }
}

/// `core` stands for the empty API group.
fn parse_list(word: &str) -> Vec<String> {
    word.split(',').map(|item| if item == "core" { String::new() } else { item.to_owned() }).collect()
}
