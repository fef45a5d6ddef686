//! The specs of FlowSchemas and PriorityLevelConfigurations, read from validated objects, and request matching.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::attributes::Attributes;

const ANY: &str = "*";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

fn read_string(value: &Value) -> String {
    value.str_or_empty().to_owned()
}

fn read_list<T>(list: &Value, read: fn(&Value) -> T) -> Vec<T> {
    list.array_or_empty().iter().map(read).collect()
}

fn read_u32(value: &Value) -> Option<u32> {
    value.as_u64().map(|number| u32::try_from(number).unwrap_or(u32::MAX))
}

fn allows(list: &[String], value: &str) -> bool {
    list.iter().any(|entry| entry == ANY || entry == value)
}

/// Whether `pattern` is `*`, or names exactly the request's `RESOURCE` or `RESOURCE/SUBRESOURCE`.
fn matches_resource(pattern: &str, request: &Attributes<'_>) -> bool {
    if pattern == ANY {
        return true;
    }

    let Some(rest) = pattern.strip_prefix(request.resource) else { return false };
    match request.subresource {
        "" => rest.is_empty(),
        subresource => rest.strip_prefix('/') == Some(subresource),
    }
}

/// As in upstream's `matchPolicyRuleNonResourceURL`, a URL also matches the paths below it, with or without a final `/*`.
fn matches_path(url: &str, path: &str) -> bool {
    let without_wildcard = url.strip_suffix('*').unwrap_or(url);
    let parent = without_wildcard.strip_suffix('/').unwrap_or(without_wildcard);
    url == path || path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    Any,
    User(String),
    /// All service accounts of a namespace.
    UserPrefix(String),
    Group(String),
}

impl Subject {
    fn read(subject: &Value) -> Subject {
        let account = &subject["serviceAccount"];
        let parsed = match subject["kind"].as_str() {
            Some("Group") => Subject::Group(read_string(&subject["group"]["name"])),
            Some("ServiceAccount") => {
                let prefix = format!("{SERVICE_ACCOUNT_PREFIX}{}:", read_string(&account["namespace"]));
                match read_string(&account["name"]).as_str() {
                    ANY => Subject::UserPrefix(prefix),
                    name => Subject::User(prefix + name),
                }
            }
            _ => Subject::User(read_string(&subject["user"]["name"])),
        };

        if matches!(&parsed, Subject::User(name) | Subject::Group(name) if name == ANY) {
            Subject::Any
        } else {
            parsed
        }
    }

    fn matches(&self, request: &Attributes<'_>) -> bool {
        match self {
            Subject::Any => true,
            Subject::User(name) => request.user == name,
            Subject::UserPrefix(prefix) => request.user.starts_with(prefix.as_str()),
            Subject::Group(name) => request.groups.contains(name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    namespaces: Vec<String>,
    cluster_scope: bool,
}

impl ResourceRule {
    fn read(rule: &Value) -> ResourceRule {
        ResourceRule {
            verbs: read_list(&rule["verbs"], read_string),
            api_groups: read_list(&rule["apiGroups"], read_string),
            resources: read_list(&rule["resources"], read_string),
            namespaces: read_list(&rule["namespaces"], read_string),
            cluster_scope: rule["clusterScope"] == true,
        }
    }

    fn matches(&self, request: &Attributes<'_>) -> bool {
        let in_scope = match request.namespace {
            "" => self.cluster_scope,
            namespace => allows(&self.namespaces, namespace),
        };
        in_scope
            && self.resources.iter().any(|pattern| matches_resource(pattern, request))
            && allows(&self.verbs, request.verb)
            && allows(&self.api_groups, request.api_group)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct NonResourceRule {
    verbs: Vec<String>,
    urls: Vec<String>,
}

impl NonResourceRule {
    fn read(rule: &Value) -> NonResourceRule {
        NonResourceRule {
            verbs: read_list(&rule["verbs"], read_string),
            urls: read_list(&rule["nonResourceURLs"], read_string),
        }
    }

    fn matches(&self, request: &Attributes<'_>) -> bool {
        allows(&self.verbs, request.verb) && self.urls.iter().any(|url| matches_path(url, request.path))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    non_resources: Vec<NonResourceRule>,
}

impl Rule {
    fn read(rule: &Value) -> Rule {
        Rule {
            subjects: read_list(&rule["subjects"], Subject::read),
            resources: read_list(&rule["resourceRules"], ResourceRule::read),
            non_resources: read_list(&rule["nonResourceRules"], NonResourceRule::read),
        }
    }

    fn matches(&self, request: &Attributes<'_>) -> bool {
        if !self.subjects.iter().any(|subject| subject.matches(request)) {
            return false;
        }

        if request.resource.is_empty() {
            self.non_resources.iter().any(|rule| rule.matches(request))
        } else {
            self.resources.iter().any(|rule| rule.matches(request))
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distinguisher {
    None,
    ByUser,
    ByNamespace,
}

/// The spec of a FlowSchema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaSpec {
    pub level: String,
    pub precedence: u32,
    distinguisher: Distinguisher,
    rules: Vec<Rule>,
}

impl SchemaSpec {
    pub fn read(object: &Value) -> SchemaSpec {
        let spec = &object["spec"];
        SchemaSpec {
            level: read_string(&spec["priorityLevelConfiguration"]["name"]),
            precedence: read_u32(&spec["matchingPrecedence"]).unwrap_or(1000),
            distinguisher: match spec["distinguisherMethod"]["type"].as_str() {
                Some("ByUser") => Distinguisher::ByUser,
                Some("ByNamespace") => Distinguisher::ByNamespace,
                _ => Distinguisher::None,
            },
            rules: read_list(&spec["rules"], Rule::read),
        }
    }

    pub fn matches(&self, request: &Attributes<'_>) -> bool {
        self.rules.iter().any(|rule| rule.matches(request))
    }

    /// The flow distinguisher, which separates the request's flow from the other flows of this FlowSchema.
    pub fn distinguisher<'a>(&self, request: &Attributes<'a>) -> &'a str {
        match self.distinguisher {
            Distinguisher::None => "",
            Distinguisher::ByUser => request.user,
            Distinguisher::ByNamespace => request.namespace,
        }
    }
}

/// The queues of a priority level. All three values are positive, and a hand is no larger than the deck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queuing {
    pub queues: u32,
    pub hand_size: u32,
    pub length_limit: u32,
}

/// What happens to a request for which a priority level has no free seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitResponse {
    Exempt,
    Reject,
    Queue(Queuing),
}

/// The spec of a PriorityLevelConfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelSpec {
    pub response: LimitResponse,
    pub shares: u32,
    pub lendable_percent: u32,
    pub borrowing_limit_percent: Option<u32>,
}

impl LevelSpec {
    pub fn read(object: &Value) -> LevelSpec {
        let exempt = object["spec"]["type"] == "Exempt";
        let part = &object["spec"][if exempt { "exempt" } else { "limited" }];
        let positive = |field: &str| read_u32(&part["limitResponse"]["queuing"][field]).unwrap_or(1).max(1);
        let response = match part["limitResponse"]["type"].as_str() {
            _ if exempt => LimitResponse::Exempt,
            Some("Queue") => LimitResponse::Queue(Queuing {
                queues: positive("queues"),
                hand_size: positive("handSize").min(positive("queues")),
                length_limit: positive("queueLengthLimit"),
            }),
            _ => LimitResponse::Reject,
        };

        LevelSpec {
            response,
            shares: read_u32(&part["nominalConcurrencyShares"]).unwrap_or(if exempt { 0 } else { 30 }),
            lendable_percent: read_u32(&part["lendablePercent"]).unwrap_or(0).min(100),
            borrowing_limit_percent: read_u32(&part["borrowingLimitPercent"]),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn subjects_match_by_name_group_or_namespace() {
        let groups = ["devs".to_owned()];
        let account = |namespace, name| json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": namespace, "name": name}});
        for (subject, user, expected) in [
            (json!({"kind": "User", "user": {"name": "ann"}}), "ann", true),
            (json!({"kind": "User", "user": {"name": "ann"}}), "anna", false),
            (json!({"kind": "User", "user": {"name": "*"}}), "bob", true),
            (json!({"kind": "Group", "group": {"name": "devs"}}), "bob", true),
            (json!({"kind": "Group", "group": {"name": "ops"}}), "ops", false),
            (json!({"kind": "Group", "group": {"name": "*"}}), "bob", true),
            (account("a", "b"), "system:serviceaccount:a:b", true),
            (account("a", "b"), "system:serviceaccount:a:bc", false),
            (account("a", "*"), "system:serviceaccount:a:x", true),
            (account("a", "*"), "system:serviceaccount:ab:x", false),
        ] {
            let request = Attributes { user, groups: &groups, ..Attributes::default() };
            assert_eq!(Subject::read(&subject).matches(&request), expected, "{subject} {user}");
        }
    }

    #[test]
    fn a_resource_rule_needs_the_exact_subresource_and_scope() {
        let rule = ResourceRule::read(&json!({
            "verbs": ["get"], "apiGroups": [""], "resources": ["pods", "nodes/status"], "namespaces": ["*"],
        }));
        let pod = Attributes { verb: "get", resource: "pods", namespace: "a", ..Attributes::default() };
        assert!(rule.matches(&pod));
        assert!(rule.matches(&Attributes { resource: "nodes", subresource: "status", ..pod }));
        for other in [
            Attributes { subresource: "status", ..pod },
            Attributes { resource: "nodes", ..pod },
            Attributes { resource: "pod", ..pod },
            Attributes { namespace: "", ..pod },
            Attributes { verb: "list", ..pod },
            Attributes { api_group: "apps", ..pod },
        ] {
            assert!(!rule.matches(&other), "{other:?}");
        }
    }

    #[test]
    fn a_url_matches_itself_and_the_paths_below_it() {
        for (url, path, expected) in [
            ("*", "/version", true),
            ("/healthz", "/healthz", true),
            ("/healthz", "/healthz/etcd", true),
            ("/healthz", "/healthzz", false),
            ("/healthz/*", "/healthz/etcd", true),
            ("/healthz/*", "/healthz", false),
        ] {
            let rule = NonResourceRule::read(&json!({"verbs": ["*"], "nonResourceURLs": [url]}));
            assert_eq!(rule.matches(&Attributes { path, ..Attributes::default() }), expected, "{url} {path}");
        }
    }
}
