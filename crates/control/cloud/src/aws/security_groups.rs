//! The security group that limits a load balancer to its Service's source ranges. It has the load balancer's name.

use std::collections::BTreeSet;

use roxmltree::Node;

use super::client::{Pagination, Parameters};
use super::xml::{items, parse, text};
use super::{Aws, exposure};
use crate::provider::{LoadBalancerSpec, ProviderError, ProviderResult};
use crate::request::RequestError;

/// A security group and its IPv4 ingress rules.
pub(super) struct SecurityGroup {
    pub id: String,
    rules: BTreeSet<IngressRule>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IngressRule {
    protocol: String,
    /// First and last port, or ICMP type and code. Absent in a rule for all protocols.
    ports: Option<(i32, i32)>,
    range: String,
}

fn parse_security_group(group: Node<'_, '_>) -> SecurityGroup {
    let mut rules = BTreeSet::new();
    for permission in items(group, &["ipPermissions"]) {
        let port = |name| text(permission, &[name]).parse::<i32>().ok();
        let ports = port("fromPort").zip(port("toPort"));
        for range in items(permission, &["ipRanges"]) {
            rules.insert(IngressRule {
                protocol: text(permission, &["ipProtocol"]).to_owned(),
                ports,
                range: text(range, &["cidrIp"]).to_owned(),
            });
        }
    }
    SecurityGroup { id: text(group, &["groupId"]).to_owned(), rules }
}

fn parse_security_groups(page: Node<'_, '_>) -> Vec<SecurityGroup> {
    items(page, &["securityGroupInfo"]).into_iter().map(parse_security_group).collect()
}

fn desired_rules(spec: &LoadBalancerSpec) -> BTreeSet<IngressRule> {
    let mut rules = BTreeSet::new();
    for range in exposure::allowed_ranges(spec).unwrap_or_else(|| ["0.0.0.0/0".to_owned()].into()) {
        for port in spec.ports.iter().filter(|port| matches!(port.protocol.as_str(), "TCP" | "UDP")) {
            let ports = Some((port.port.into(), port.port.into()));
            rules.insert(IngressRule { protocol: port.protocol.to_lowercase(), ports, range: range.clone() });
        }
        // "Fragmentation needed", for path MTU discovery.
        rules.insert(IngressRule { protocol: "icmp".to_owned(), ports: Some((3, 4)), range });
    }
    rules
}

impl Aws {
    async fn security_groups(&self, name: &str) -> Result<Vec<SecurityGroup>, RequestError> {
        let parameters = Parameters::default()
            .filter(1, "vpc-id", &[&self.config.vpc])
            .filter(2, "group-name", &[name])
            .filter(3, "tag-key", &[&self.cluster_tag()]);

        let action = "DescribeSecurityGroups";
        self.client.list_pages(&self.ec2, action, parameters, Pagination::EC2, parse_security_groups).await
    }

    /// Finds or creates the group, and revokes the rules that the Service does not need.
    pub(super) async fn narrow_security_group(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
    ) -> ProviderResult<SecurityGroup> {
        let Some(group) = self.security_groups(name).await?.pop() else {
            return self.create_security_group(name, spec).await;
        };

        let desired = desired_rules(spec);
        let stale = group.rules.difference(&desired).collect();
        self.change_rules("RevokeSecurityGroupIngress", &group.id, stale).await?;
        Ok(group)
    }

    pub(super) async fn admit_clients(
        &self,
        group: &SecurityGroup,
        spec: &LoadBalancerSpec,
    ) -> ProviderResult<()> {
        let desired = desired_rules(spec);
        let missing = desired.difference(&group.rules).collect();
        self.change_rules("AuthorizeSecurityGroupIngress", &group.id, missing).await
    }

    async fn create_security_group(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
    ) -> ProviderResult<SecurityGroup> {
        let service = spec.service.key.to_string();
        let parameters = Parameters::default()
            .with("GroupName", name)
            .with("GroupDescription", format!("Source ranges of Service {service}"))
            .with("VpcId", &self.config.vpc);
        let parameters =
            self.ec2_tags(parameters, "security-group", &[("kubernetes.io/service-name", &service)]);

        let response = self.client.create(&self.ec2, "CreateSecurityGroup", &parameters).await;
        let response = response.map_err(retry_if_stale)?;
        let group = parse_security_group(parse(&response)?.root_element());
        if group.id.is_empty() {
            return Err(ProviderError::Transient(
                "CreateSecurityGroup: no group ID in the response".to_owned(),
            ));
        }
        Ok(group)
    }

    async fn change_rules(&self, action: &str, group: &str, rules: Vec<&IngressRule>) -> ProviderResult<()> {
        if rules.is_empty() {
            return Ok(());
        }

        let mut parameters = Parameters::default().with("GroupId", group);
        for (rule, number) in rules.iter().zip(1..) {
            let key = |name: &str| format!("IpPermissions.{number}.{name}");
            parameters = parameters
                .with(key("IpProtocol"), &rule.protocol)
                .with(key("IpRanges.1.CidrIp"), &rule.range);
            if let Some((from, to)) = rule.ports {
                parameters =
                    parameters.with(key("FromPort"), from.to_string()).with(key("ToPort"), to.to_string());
            }
        }

        self.client.call(&self.ec2, action, &parameters).await.map(drop).map_err(retry_if_stale)
    }

    /// Deletes the group, if there is one. EC2 refuses until the load balancer's network interfaces are gone.
    pub(super) async fn delete_security_group(&self, name: &str) -> ProviderResult<()> {
        let groups = match self.security_groups(name).await {
            // Only source ranges need this permission, and no group is created without it.
            Err(failure) if failure.code == "UnauthorizedOperation" => {
                tracing::warn!(error = %failure.error, name, "cannot check for a security group to delete");
                return Ok(());
            }
            groups => groups?,
        };

        for group in groups {
            let parameters = Parameters::default().with("GroupId", group.id);
            self.client
                .delete(&self.ec2, "DeleteSecurityGroup", &parameters, "InvalidGroup.NotFound")
                .await?;
        }
        Ok(())
    }
}

/// EC2 is eventually consistent: these errors mean that the last read was out of date.
fn retry_if_stale(failure: RequestError) -> ProviderError {
    if failure.code.ends_with(".Duplicate") || failure.code.ends_with(".NotFound") {
        return ProviderError::Transient(failure.error.to_string());
    }
    failure.error
}
