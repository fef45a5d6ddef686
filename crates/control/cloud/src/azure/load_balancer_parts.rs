//! A Service's parts of a shared load balancer: a frontend, a probe and a rule for each port. Pure.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::exposure::Exposure;
use crate::provider::LoadBalancerSpec;
use crate::rest::json::satisfies;
use crate::rest::service::{HEALTH_PATH, health_port};

pub(super) const FRONTENDS: &str = "frontendIPConfigurations";
pub(super) const POOLS: &str = "backendAddressPools";
const PROBES: &str = "probes";
const RULES: &str = "loadBalancingRules";
/// The lists whose entries refer to a backend pool.
const POOL_USERS: [&str; 3] = [RULES, "outboundRules", "inboundNatRules"];

/// Where a Service's parts go.
pub(super) struct Target<'a> {
    /// The load balancer's resource ID.
    pub(super) id: String,
    /// How the names of the Service's parts begin.
    pub(super) prefix: &'a str,
    /// The name of the backend pool, which the cluster's Services share.
    pub(super) pool: String,
}

/// The default is none, for a Service that leaves the load balancer.
#[derive(Default)]
pub(super) struct Parts {
    frontends: Vec<Value>,
    probes: Vec<Value>,
    rules: Vec<Value>,
}

impl Target<'_> {
    pub(super) fn part_id(&self, list: &str, name: &str) -> String {
        format!("{}/{list}/{name}", self.id)
    }

    /// With floating IP, packets keep the frontend's address and port, which kube-proxy serves.
    pub(super) fn parts(
        &self,
        spec: &LoadBalancerSpec,
        exposure: &Exposure<'_>,
        frontend: Value,
        disable_snat: bool,
    ) -> Parts {
        let probe = json!({"name": self.prefix, "properties": {
            "protocol": "Http", "port": health_port(spec), "requestPath": HEALTH_PATH,
            "intervalInSeconds": 5, "probeThreshold": 2,
        }});

        let mut rules = Vec::new();
        for port in &spec.ports {
            let is_tcp = port.protocol == "TCP";
            let mut properties = json!({
                "frontendIPConfiguration": {"id": self.part_id(FRONTENDS, frontend.str_at("/name"))},
                "backendAddressPool": {"id": self.part_id(POOLS, &self.pool)},
                "probe": {"id": self.part_id(PROBES, self.prefix)},
                "protocol": if is_tcp { "Tcp" } else { "Udp" },
                "frontendPort": port.port, "backendPort": port.port, "enableFloatingIP": true,
                "loadDistribution": if spec.client_affinity { "SourceIP" } else { "Default" },
            });
            if !exposure.is_internal {
                properties["disableOutboundSnat"] = disable_snat.into();
            }
            if is_tcp {
                properties["enableTcpReset"] = exposure.tcp_reset.into();
                properties["idleTimeoutInMinutes"] = exposure.idle_timeout.into();
            }

            let name = format!("{}-{}-{}", self.prefix, port.protocol, port.port);
            rules.push(json!({"name": name, "properties": properties}));
        }

        Parts { frontends: vec![frontend], probes: vec![probe], rules }
    }

    /// Replaces the Service's parts, and adds or removes the pool. Returns whether anything changed.
    pub(super) fn set_parts(&self, balancer: &mut Value, parts: &Parts) -> bool {
        let properties = &mut balancer["properties"];
        let mut is_changed = false;
        for (list, wanted) in [(FRONTENDS, &parts.frontends), (PROBES, &parts.probes), (RULES, &parts.rules)]
        {
            is_changed |= replace_prefixed(&mut properties[list], self.prefix, wanted);
        }

        let is_used = POOL_USERS.iter().any(|list| properties[*list].to_string().contains(&self.pool));
        let pools = if is_used { vec![json!({"name": self.pool})] } else { Vec::new() };
        is_changed |= replace_prefixed(&mut properties[POOLS], &self.pool, &pools);
        is_changed
    }
}

/// Whether a load balancer has no parts left, of this cluster or of anyone else.
pub(super) fn is_empty(balancer: &Value) -> bool {
    [FRONTENDS, POOLS, PROBES].iter().all(|list| balancer["properties"][*list].array_or_empty().is_empty())
}

/// Makes `wanted` the entries whose names begin with `prefix`, and returns whether that changed the list. Entries that are
/// already right stay as they are.
fn replace_prefixed(list: &mut Value, prefix: &str, wanted: &[Value]) -> bool {
    let mut entries = list.array_or_empty().to_vec();
    entries.retain(|entry| {
        !entry.str_at("/name").starts_with(prefix) || wanted.iter().any(|one| satisfies(entry, one))
    });

    let is_missing = |one: &&Value| !entries.iter().any(|entry| satisfies(entry, one));
    let missing: Vec<Value> = wanted.iter().filter(is_missing).cloned().collect();
    let is_changed = entries.len() < list.array_or_empty().len() || !missing.is_empty();

    entries.extend(missing);
    *list = entries.into();
    is_changed
}
