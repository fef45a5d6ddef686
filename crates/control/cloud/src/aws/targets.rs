//! ELB target groups: one per Service port, with the nodes as targets.

use std::collections::BTreeSet;

use super::Aws;
use super::annotations::{DEFAULT_SUCCESS_CODES, PortSettings, Settings};
use super::client::{Parameters, call_and_read};
use super::instances::instance_id;
use super::xml::{items, text};
use crate::provider::{LoadBalancerPort, NodeRef, ProviderError, ProviderResult, ServiceId};
use crate::request::RequestError;

/// The most targets in one request.
const MAX_TARGETS_PER_REQUEST: usize = 100;

/// A target group, as ELB describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TargetGroup {
    pub arn: String,
    pub name: String,
    /// Its fields by the names of their parameters.
    fields: Vec<(String, String)>,
}

impl TargetGroup {
    fn has_field(&self, name: &str, value: &str) -> bool {
        self.fields.iter().any(|(own_name, own_value)| own_name == name && own_value == value)
    }
}

/// A member of a target group: an instance and its node port.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    id: String,
    port: u16,
}

/// The name includes the protocol, which cannot be changed.
pub(super) fn target_group_name(base: &str, protocol: &str, port: u16) -> String {
    let letter = match protocol {
        "UDP" => 'u',
        "TLS" => 's',
        _ => 't',
    };
    format!("{base}-{letter}{port}")
}

fn parse_target_group(node: roxmltree::Node<'_, '_>) -> TargetGroup {
    let mut fields = Vec::new();
    for child in node.children() {
        fields.push((child.tag_name().name().to_owned(), text(child, &[]).to_owned()));
    }

    let success_codes = match text(node, &["Matcher", "HttpCode"]) {
        "" => DEFAULT_SUCCESS_CODES,
        codes => codes,
    };
    fields.push(("Matcher.HttpCode".to_owned(), success_codes.to_owned()));

    TargetGroup {
        arn: text(node, &["TargetGroupArn"]).to_owned(),
        name: text(node, &["TargetGroupName"]).to_owned(),
        fields,
    }
}

/// The targets in a response to `DescribeTargetHealth`, except those that are being deregistered.
fn parse_targets(root: roxmltree::Node<'_, '_>) -> BTreeSet<Target> {
    let mut targets = BTreeSet::new();
    for description in items(root, &["DescribeTargetHealthResult", "TargetHealthDescriptions"]) {
        if text(description, &["TargetHealth", "State"]) != "draining" {
            targets.insert(Target {
                id: text(description, &["Target", "Id"]).to_owned(),
                port: text(description, &["Target", "Port"]).parse().unwrap_or(0),
            });
        }
    }
    targets
}

impl Aws {
    /// The target groups of a Service, whichever ports they are for.
    pub(super) async fn target_groups(&self, base: &str) -> ProviderResult<Vec<TargetGroup>> {
        let prefix = format!("{base}-");
        let all = self
            .elb_pages("DescribeTargetGroups", Parameters::default(), parse_target_group, "TargetGroups")
            .await?;
        Ok(all.into_iter().filter(|group| group.name.starts_with(&prefix)).collect())
    }

    /// Returns the group's ARN.
    pub(super) async fn ensure_target_group(
        &self,
        base: &str,
        existing: &[TargetGroup],
        service: &ServiceId,
        settings: &Settings,
        port: &PortSettings,
    ) -> ProviderResult<String> {
        let name = target_group_name(base, &port.target_protocol, port.port.port);
        let health_check = Parameters::default().with_all(&port.health_check);

        if let Some(found) = existing.iter().find(|group| group.name == name) {
            if !port.health_check.iter().all(|(key, value)| found.has_field(key, value)) {
                let parameters = health_check.with("TargetGroupArn", &found.arn);
                self.client.call(&self.elb, "ModifyTargetGroup", &parameters).await?;
            }
            self.ensure_tags(&found.arn, &settings.tags).await?;
            return Ok(found.arn.clone());
        }

        let parameters = health_check
            .with("Name", name)
            .with("Protocol", &port.target_protocol)
            .with("Port", port.port.node_port.to_string())
            .with("VpcId", &self.config.vpc)
            .with("TargetType", "instance");
        let parameters = self.elb_tags(parameters, service, settings);
        let response = self.client.create(&self.elb, "CreateTargetGroup", &parameters).await?;

        let document = super::xml::parse(&response)?;
        let created = items(document.root_element(), &["CreateTargetGroupResult", "TargetGroups"]);
        match created.first().map(|group| parse_target_group(*group).arn) {
            Some(arn) if !arn.is_empty() => Ok(arn),
            _ => {
                Err(ProviderError::Transient("CreateTargetGroup: no target group in the response".to_owned()))
            }
        }
    }

    /// Succeeds only if the group is gone. One that is in use is retried.
    pub(super) async fn delete_target_group(&self, arn: &str) -> ProviderResult<()> {
        let parameters = Parameters::default().with("TargetGroupArn", arn);
        self.client.delete(&self.elb, "DeleteTargetGroup", &parameters, "TargetGroupNotFound").await
    }

    /// Registers and deregisters nodes. Nodes that the cloud does not know yet come with a later update.
    pub(super) async fn ensure_targets(
        &self,
        group: &str,
        port: &LoadBalancerPort,
        nodes: &[NodeRef],
    ) -> ProviderResult<()> {
        let mut wanted = BTreeSet::new();
        for provider_id in nodes.iter().filter_map(|node| node.provider_id.as_deref()) {
            match instance_id(provider_id) {
                Ok(id) => {
                    wanted.insert(Target { id: id.to_owned(), port: port.node_port });
                }
                // A node outside AWS must not block the others.
                Err(error) => {
                    tracing::debug!(%error, "skipping a node that is not an EC2 instance");
                }
            }
        }

        let parameters = Parameters::default().with("TargetGroupArn", group);
        let existing =
            call_and_read(&self.client, &self.elb, "DescribeTargetHealth", &parameters, parse_targets)
                .await?;
        let new: Vec<_> = wanted.difference(&existing).collect();
        let old: Vec<_> = existing.difference(&wanted).collect();

        // Register first, so that the load balancer is never without targets.
        match self.change_targets("RegisterTargets", group, &new).await {
            Err(failure) if failure.code == "InvalidTarget" => self.register_running(group, &new).await?,
            registered => registered?,
        }
        Ok(self.change_targets("DeregisterTargets", group, &old).await?)
    }

    /// ELB refuses a whole request if one instance is not running. That node is registered when it has started again.
    async fn register_running(&self, group: &str, targets: &[&Target]) -> ProviderResult<()> {
        for target in targets {
            match self.change_targets("RegisterTargets", group, &[*target]).await {
                Err(failure) if failure.code == "InvalidTarget" => {
                    tracing::warn!(error = %failure.error, instance = target.id, "skipping a target");
                }
                registered => registered?,
            }
        }
        Ok(())
    }

    async fn change_targets(
        &self,
        action: &str,
        group: &str,
        targets: &[&Target],
    ) -> Result<(), RequestError> {
        for batch in targets.chunks(MAX_TARGETS_PER_REQUEST) {
            let mut parameters = Parameters::default().with("TargetGroupArn", group);
            for (index, Target { id, port }) in batch.iter().enumerate() {
                let member = format!("Targets.member.{}", index + 1);
                parameters = parameters
                    .with(format!("{member}.Id"), id)
                    .with(format!("{member}.Port"), port.to_string());
            }
            self.client.call(&self.elb, action, &parameters).await?;
        }
        Ok(())
    }
}
