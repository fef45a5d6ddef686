//! A Service's rules in the user's network security group. They match only the load balancer's address and ports, and
//! each is written on its own, so the rest of the group stays.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::Azure;
use super::exposure::{Clients, is_internal};
use crate::provider::{LoadBalancerSpec, ProviderError, ProviderResult};
use crate::rest::digest;
use crate::rest::json::Fields;
use crate::rest::service::{PROTOCOLS, port_ranges, ports};

/// Allow rules take priorities from the start, and deny rules from the end. The user's rules can precede and follow both.
const PRIORITIES: std::ops::Range<i64> = 500..4096;

/// The clients that a rule allows or denies.
struct RuleSource {
    access: &'static str,
    /// The rule's property that takes `source`.
    field: &'static str,
    source: Value,
}

impl RuleSource {
    fn with_prefix(access: &'static str, prefix: &str) -> Self {
        Self { access, field: "sourceAddressPrefix", source: prefix.into() }
    }
}

fn rule_sources(spec: &LoadBalancerSpec) -> Vec<RuleSource> {
    let clients = Clients::of(spec);
    if !clients.is_restricted {
        let service_tag = if is_internal(spec) { "VirtualNetwork" } else { "Internet" };
        return vec![RuleSource::with_prefix("Allow", service_tag)];
    }
    if clients.ranges == ["0.0.0.0/0"] {
        return vec![RuleSource::with_prefix("Allow", "*")];
    }

    // Azure's default rules admit the whole virtual network.
    let mut sources = vec![RuleSource::with_prefix("Deny", "*")];
    for tag in &clients.service_tags {
        sources.push(RuleSource::with_prefix("Allow", tag));
    }
    if !clients.ranges.is_empty() {
        sources.push(RuleSource {
            access: "Allow",
            field: "sourceAddressPrefixes",
            source: json!(clients.ranges),
        });
    }
    sources
}

/// The rules without their priorities, deny rules first.
pub(super) fn wanted_rules(spec: &LoadBalancerSpec, prefix: &str, address: &str) -> Vec<Value> {
    let mut rules = Vec::new();
    for RuleSource { access, field, source } in &rule_sources(spec) {
        for (protocol, spelling) in PROTOCOLS.into_iter().zip(["Tcp", "Udp"]) {
            let ranges = port_ranges(&ports(spec, protocol));
            if ranges.is_empty() {
                continue;
            }

            let mut rule = json!({
                "name": format!("{prefix}-{protocol}-{}", digest(&[*access, source.str_or_empty()], 8)),
                "properties": {
                    "access": access, "direction": "Inbound", "protocol": spelling, "sourcePortRange": "*",
                    "destinationAddressPrefix": address, "destinationPortRanges": ranges,
                    "description": format!("Service {}", spec.service.key),
                },
            });
            rule["properties"][*field] = source.clone();
            rules.push(rule);
        }
    }
    rules
}

/// The priority that the rule has in its group already, or else a free one.
fn choose_priority(rule: &Value, existing: &[Value]) -> Option<i64> {
    let priority = |rule: &Value| rule.i64_at("/properties/priority");
    if let Some(same) = existing.iter().find(|other| other["name"] == rule["name"]) {
        return Some(priority(same));
    }

    let mut free = PRIORITIES.filter(|number| existing.iter().all(|other| priority(other) != *number));
    if rule["properties"]["access"] == "Deny" { free.next_back() } else { free.next() }
}

impl Azure {
    /// Applies a Service's restrictions to the address that it already has, so that they hold even if a later step fails.
    pub(super) async fn restrict_current_address(
        &self,
        spec: &LoadBalancerSpec,
        prefix: &str,
    ) -> ProviderResult<()> {
        let Some(group) = &self.layout.security_group else { return Ok(()) };
        let rules = self.list_all(&format!("{group}/securityRules")).await?;
        let Some(rule) = rules.iter().find(|rule| rule.str_at("/name").starts_with(prefix)) else {
            return Ok(());
        };

        let address = rule.str_at("/properties/destinationAddressPrefix");
        self.set_security_rules(prefix, wanted_rules(spec, prefix, address)).await
    }

    /// Makes `wanted` the only rules whose names begin with `prefix`.
    pub(super) async fn set_security_rules(&self, prefix: &str, wanted: Vec<Value>) -> ProviderResult<()> {
        let Some(group) = &self.layout.security_group else { return Ok(()) };
        let collection = format!("{group}/securityRules");
        let _turn = self.security_group_lock.lock().await;
        let mut rules = match self.list_all(&collection).await {
            Err(ProviderError::NotFound(_)) if wanted.is_empty() => return Ok(()),
            rules => rules?,
        };

        for name in rules.iter().map(|rule| rule.str_at("/name")).filter(|name| name.starts_with(prefix)) {
            if !wanted.iter().any(|rule| rule["name"] == name) {
                self.set_part(&format!("{collection}/{name}"), None).await?;
            }
        }

        for mut rule in wanted {
            let Some(priority) = choose_priority(&rule, &rules) else {
                return Err(ProviderError::QuotaExceeded(format!("{group} has no free priority")));
            };
            rule["properties"]["priority"] = priority.into();
            self.set_part(&format!("{collection}/{}", rule.str_at("/name")), Some(&rule)).await?;
            rules.push(rule);
        }
        Ok(())
    }
}
