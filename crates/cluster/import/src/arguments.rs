//! The flags with which the old cluster runs. k3s records them on its Nodes, and kubeadm has them in its static pods.

use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, untrusted_json};
use serde_json::Value;

use crate::copy::Objects;

/// Also has the contents of k3s's `config.yaml`.
const NODE_ARGS: &str = "k3s.io/node-args";
const NODE_ENV: &str = "k3s.io/node-env";
/// What k3s records in place of a secret.
pub const REDACTED: &str = "********";

/// The variables of k3s that stand for a flag, except those that tie it to the old cluster.
const VARIABLES: [(&str, &str); 10] = [
    ("K3S_DATA_DIR", "data-dir"),
    ("K3S_KUBECONFIG_GROUP", "write-kubeconfig-group"),
    ("K3S_KUBECONFIG_MODE", "write-kubeconfig-mode"),
    ("K3S_KUBECONFIG_OUTPUT", "write-kubeconfig"),
    ("K3S_NODE_NAME", "node-name"),
    ("K3S_RESOLV_CONF", "resolv-conf"),
    ("K3S_SELINUX", "selinux"),
    ("K3S_SYSTEM_DEFAULT_REGISTRY", "system-default-registry"),
    ("K3S_VPN_AUTH", "vpn-auth"),
    ("K3S_VPN_AUTH_FILE", "vpn-auth-file"),
];

/// One use of a flag. A switch without a value has `true`.
#[derive(Clone, Debug)]
pub struct Argument {
    pub name: String,
    pub value: String,
}

impl Argument {
    pub fn new(name: &str, value: &str) -> Argument {
        Argument { name: name.to_owned(), value: value.to_owned() }
    }

    /// The flag that an environment variable stands for.
    pub fn from_variable(variable: &str, value: &str) -> Option<Argument> {
        let (_, flag) = VARIABLES.iter().find(|(known, _)| *known == variable)?;
        Some(Argument::new(flag, value))
    }
}

pub fn is_k3s(node: &Value) -> bool {
    meta::annotation(node, NODE_ARGS).is_some()
}

pub fn is_server(node: &Value) -> bool {
    recorded(node, NODE_ARGS)[0] == "server"
        || meta::label(node, "node-role.kubernetes.io/control-plane").is_some()
}

/// The flags of k3s on one machine. A later one takes precedence.
pub fn of_node(node: &Value) -> Vec<Argument> {
    let mut arguments = Vec::new();
    if let Value::Object(variables) = recorded(node, NODE_ENV) {
        for (variable, value) in &variables {
            arguments.extend(Argument::from_variable(variable, value.str_or_empty()));
        }
    }
    arguments.extend(parse(recorded(node, NODE_ARGS).array_or_empty()));
    arguments
}

/// The flags of all servers.
pub fn of_servers(objects: &Objects) -> Vec<Argument> {
    let mut arguments = Vec::new();
    for node in objects.list("nodes") {
        if is_server(&node) {
            arguments.extend(of_node(&node));
        }
        for program in ["kube-apiserver", "kube-controller-manager"] {
            let pod = objects.get("pods", "kube-system", &format!("{program}-{}", meta::name(&node)));
            arguments.extend(parse(pod.unwrap_or_default().array_at("/spec/containers/0/command")));
        }
    }
    arguments
}

/// The last value of a flag.
pub fn value<'a>(arguments: &'a [Argument], name: &str) -> Option<&'a str> {
    Some(&arguments.iter().rfind(|argument| argument.name == name)?.value)
}

fn recorded(node: &Value, annotation: &str) -> Value {
    untrusted_json::from_str(meta::annotation(node, annotation).unwrap_or_default()).unwrap_or_default()
}

fn parse(words: &[Value]) -> Vec<Argument> {
    let mut arguments = Vec::new();
    let mut words = words.iter().map(ValueExt::str_or_empty).peekable();
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            continue;
        }
        let flag = word.trim_start_matches('-');
        if let Some((name, value)) = flag.split_once('=') {
            arguments.push(Argument::new(name, value));
            continue;
        }

        // The flag of a component may have dashes of its own, and k3s then splits it at its `=` too.
        let is_for_component = flag.ends_with("-arg");
        let value = words.next_if(|next| is_for_component || !next.starts_with('-')).unwrap_or("true");
        match words.next_if(|next| value.starts_with('-') && !next.starts_with('-')) {
            Some(rest) => arguments.push(Argument::new(flag, &format!("{value}={rest}"))),
            None => arguments.push(Argument::new(flag, value)),
        }
    }
    arguments
}
