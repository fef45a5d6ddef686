//! A reachability model that follows the API documentation, and a generator of clusters for it. It works on JSON and
//! shares no code with the crate.

use std::net::Ipv4Addr;

use api_machinery::entropy::Entropy;
use serde_json::{Value, json};

use crate::network::{PORTS, PROTOCOLS};

const NAMESPACES: [&str; 2] = ["a", "b"];

pub struct Model {
    pub namespaces: Vec<Value>,
    pub pods: Vec<Value>,
    pub policies: Vec<Value>,
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    selector["matchLabels"].as_object().into_iter().flatten().all(|(key, value)| labels[key] == *value)
        && items(&selector["matchExpressions"]).iter().all(|expression| {
            let value = &labels[expression["key"].as_str().unwrap()];
            match expression["operator"].as_str().unwrap() {
                "In" => items(&expression["values"]).contains(value),
                "NotIn" => !items(&expression["values"]).contains(value),
                "Exists" => !value.is_null(),
                _ => value.is_null(),
            }
        })
}

fn in_cidr(cidr: &Value, address: Ipv4Addr) -> bool {
    let (base, length) = cidr.as_str().unwrap().split_once('/').unwrap();
    let common_bits = |base: Ipv4Addr| (base.to_bits() ^ address.to_bits()).leading_zeros();
    base.parse().is_ok_and(|base| common_bits(base) >= length.parse().unwrap())
}

impl Model {
    fn pod(&self, address: Ipv4Addr) -> Option<&Value> {
        let address = address.to_string();
        self.pods.iter().find(|pod| pod["status"]["podIP"] == address)
    }

    pub fn allows(&self, from: Ipv4Addr, to: Ipv4Addr, protocol: &str, port: u16) -> bool {
        let source = from.to_string();
        if from == to || self.pod(to).is_some_and(|pod| pod["status"]["hostIP"] == source) {
            return true;
        }
        [("Egress", from, "to", to), ("Ingress", to, "from", from)].into_iter().all(
            |(kind, own, field, peer)| {
                let Some(pod) = self.pod(own) else { return true };
                let namespace = &pod["metadata"]["namespace"];
                let specs =
                    self.policies.iter().filter(|policy| policy["metadata"]["namespace"] == *namespace);
                let specs: Vec<&Value> = specs
                    .map(|policy| &policy["spec"])
                    .filter(|spec| {
                        items(&spec["policyTypes"]).contains(&json!(kind))
                            && selects(&spec["podSelector"], pod)
                    })
                    .collect();
                specs.is_empty()
                    || specs.iter().flat_map(|spec| items(&spec[kind.to_lowercase()])).any(|rule| {
                        let peers = items(&rule[field]);
                        let ports = items(&rule["ports"]);
                        (peers.is_empty() || peers.iter().any(|one| self.is_peer(one, namespace, peer)))
                            && (ports.is_empty()
                                || ports.iter().any(|one| self.is_port(one, to, protocol, port)))
                    })
            },
        )
    }

    fn is_peer(&self, peer: &Value, policy_namespace: &Value, address: Ipv4Addr) -> bool {
        if let Some(block) = peer.get("ipBlock") {
            return in_cidr(&block["cidr"], address)
                && !items(&block["except"]).iter().any(|one| in_cidr(one, address));
        }
        let Some(pod) = self.pod(address) else { return false };
        let name = &pod["metadata"]["namespace"];
        let namespace = self.namespaces.iter().find(|one| one["metadata"]["name"] == *name).unwrap();
        peer.get("namespaceSelector")
            .map_or(name == policy_namespace, |selector| selects(selector, namespace))
            && selects(&peer["podSelector"], pod)
    }

    fn is_port(&self, wanted: &Value, to: Ipv4Addr, protocol: &str, port: u16) -> bool {
        wanted["protocol"] == protocol
            && match &wanted["port"] {
                Value::Null => true,
                Value::String(name) => self.pod(to).is_some_and(|pod| {
                    let declared = json!({"name": name, "protocol": protocol, "containerPort": port});
                    items(&pod["spec"]["containers"][0]["ports"]).contains(&declared)
                }),
                first => (first.as_u64()..=wanted.get("endPort").unwrap_or(first).as_u64())
                    .contains(&Some(port.into())),
            }
    }
}

/// A running pod on the node whose CIDR has the address.
pub fn pod(namespace: &str, name: &str, address: Ipv4Addr) -> Value {
    let node = address.octets()[2];
    json!({
        "metadata": {"namespace": namespace, "name": name, "uid": name, "labels": {"app": name}},
        "spec": {"nodeName": format!("node-{node}"), "containers": [{"name": "main"}]},
        "status": {"phase": "Running", "podIP": address, "hostIP": format!("192.0.2.{node}")},
    })
}

pub struct Generator(pub Entropy);

impl Generator {
    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[usize::try_from(self.0.below(choices.len() as u64)).unwrap()].clone()
    }

    fn some(&self, item: impl Fn() -> Value) -> Value {
        (0..self.pick(&[0, 1, 1, 2, 2, 3])).map(|_| item()).collect()
    }

    fn labels(&self) -> Value {
        self.pick(&[json!({}), json!({"color": "red"}), json!({"color": "blue"})])
    }

    fn selector(&self) -> Value {
        let expression = self.pick(&[
            json!({"key": "color", "operator": self.pick(&["In", "NotIn"]), "values": ["red", "green"]}),
            json!({"key": "color", "operator": self.pick(&["Exists", "DoesNotExist"])}),
        ]);
        self.pick(&[
            json!({}),
            json!({"matchLabels": self.labels()}),
            json!({"matchExpressions": [expression]}),
        ])
    }

    fn peer(&self) -> Value {
        let except = self.some(|| self.pick(&["10.42.1.0/24", "10.42.1.2/31", "10.42.2.3/32"]).into());
        self.pick(&[
            json!({"podSelector": self.selector()}),
            json!({"namespaceSelector": self.selector()}),
            json!({"namespaceSelector": self.selector(), "podSelector": self.selector()}),
            json!({"ipBlock": {"cidr": self.pick(&["0.0.0.0/0", "10.42.0.0/16"]), "except": except}}),
            json!({"ipBlock": {"cidr": self.pick(&["198.51.100.7/24", "192.0.2.1/32", "10.43.0.0/16", "::/0"])}}),
        ])
    }

    fn port(&self) -> Value {
        let protocol = self.pick(&PROTOCOLS);
        self.pick(&[
            json!({"protocol": protocol}),
            json!({"protocol": protocol, "port": self.pick(&PORTS)}),
            json!({"protocol": protocol, "port": self.pick(&[1, 81]), "endPort": self.pick(&[81, 65535])}),
            json!({"protocol": protocol, "port": self.pick(&["first", "second"])}),
            json!({"protocol": "TCP", "port": "first"}),
        ])
    }

    fn policy(&self, number: usize) -> Value {
        let rules = |peers: &str| {
            self.some(|| json!({peers: self.some(|| self.peer()), "ports": self.some(|| self.port())}))
        };
        let types = self.pick(&[json!(["Ingress"]), json!(["Egress"]), json!(["Ingress", "Egress"])]);
        json!({
            "metadata": {"namespace": NAMESPACES[number % 2], "name": format!("policy-{number}")},
            "spec": {"podSelector": self.selector(), "policyTypes": types, "ingress": rules("from"), "egress": rules("to")},
        })
    }

    /// Objects keep their names from one cluster to the next, so each cluster is an update of the last.
    pub fn cluster(&self, pods: &[Ipv4Addr]) -> Model {
        let pods = pods.iter().enumerate().map(|(number, address)| {
            let mut pod = pod(NAMESPACES[number % 2], &format!("pod-{number}"), *address);
            pod["metadata"]["labels"] = self.labels();
            pod["spec"]["containers"][0]["ports"] = json!([
                {"name": "first", "protocol": "TCP", "containerPort": self.pick(&PORTS)},
                {"name": "second", "protocol": self.pick(&PROTOCOLS), "containerPort": self.pick(&PORTS)},
            ]);
            pod
        });
        Model {
            namespaces: NAMESPACES
                .map(|name| json!({"metadata": {"name": name, "labels": self.labels()}}))
                .into(),
            pods: pods.collect(),
            policies: (0..3).map(|number| self.policy(number)).collect(),
        }
    }
}
