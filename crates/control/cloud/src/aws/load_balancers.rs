//! Network load balancers: one per Service, with a listener and a target group for each port.
//!
//! Resources are found by names derived from the cluster name and the Service's UID, so no state is kept. Only
//! differences from the desired state are sent.
//!
//! Access is narrowed before anything else can fail, so an error leaves a load balancer unreachable rather than
//! exposed.

use std::collections::BTreeSet;

use async_trait::async_trait;
use roxmltree::Node;
use sha2::{Digest, Sha256};

use super::Aws;
use super::annotations::Settings;
use super::attributes::with_pairs;
use super::client::{Pagination, Parameters};
use super::exposure::{self, allowed_ranges, scheme};
use super::security_groups::SecurityGroup;
use super::subnets::{Placement, read_placement, with_subnets};
use super::targets::target_group_name;
use super::xml::{items, text};
use crate::provider::{
    Ingress, LoadBalancerPort, LoadBalancerSpec, LoadBalancers, ProviderError, ProviderResult, ServiceId,
};

/// A load balancer, as ELB describes it.
#[derive(Debug)]
struct Balancer {
    arn: String,
    hostname: String,
    scheme: String,
    state: String,
    security_groups: Vec<String>,
    placement: Placement,
}

impl Balancer {
    /// Whether the properties that are fixed at creation suit the Service.
    fn can_serve(&self, spec: &LoadBalancerSpec) -> bool {
        self.scheme == scheme(spec) && (allowed_ranges(spec).is_none() || !self.security_groups.is_empty())
    }
}

fn read_balancer(node: Node<'_, '_>) -> Balancer {
    Balancer {
        arn: text(node, &["LoadBalancerArn"]).to_owned(),
        hostname: text(node, &["DNSName"]).to_owned(),
        scheme: text(node, &["Scheme"]).to_owned(),
        state: text(node, &["State", "Code"]).to_owned(),
        security_groups: items(node, &["SecurityGroups"])
            .into_iter()
            .map(|group| text(group, &[]).to_owned())
            .collect(),
        placement: read_placement(node),
    }
}

/// The name of a Service's load balancer, and what the names of its target groups begin with.
pub(super) fn base_name(cluster: &str, service: &ServiceId) -> String {
    let digest = hex::encode(Sha256::digest(format!("{cluster}/{}", service.uid)));
    format!("k8s-{}", &digest[..20])
}

/// One load balancer cannot listen on one port twice.
fn check_ports(ports: &[LoadBalancerPort]) -> ProviderResult<()> {
    let mut seen = BTreeSet::new();
    for port in ports {
        if !matches!(port.protocol.as_str(), "TCP" | "UDP") {
            return Err(ProviderError::Permanent(format!(
                "protocol {} is not one of TCP, UDP",
                port.protocol
            )));
        }
        if port.node_port == 0 {
            return Err(ProviderError::Permanent(format!("port {} has no node port", port.port)));
        }
        if !seen.insert(port.port) {
            let message =
                format!("port {} is used twice: a network load balancer takes TCP or UDP", port.port);
            return Err(ProviderError::Permanent(message));
        }
    }
    Ok(())
}

impl Aws {
    /// The items of all pages of an ELB list. `list` names the element that holds them.
    pub(super) async fn elb_pages<T>(
        &self,
        action: &str,
        parameters: Parameters,
        mut read_item: impl FnMut(roxmltree::Node<'_, '_>) -> T,
        list: &'static str,
    ) -> Result<Vec<T>, crate::request::RequestError> {
        let result = format!("{action}Result");
        let marker = [result.as_str(), "NextMarker"];
        let pagination = Pagination { parameter: "Marker", response_path: &marker };

        let read_page =
            |page: Node<'_, '_>| items(page, &[&result, list]).into_iter().map(&mut read_item).collect();
        self.client.list_pages(&self.elb, action, parameters, pagination, read_page).await
    }

    /// The load balancers with this name; normally at most one.
    async fn describe_balancers(&self, name: &str) -> ProviderResult<Vec<Balancer>> {
        let parameters = Parameters::default().with("Names.member.1", name);
        match self.elb_pages("DescribeLoadBalancers", parameters, read_balancer, "LoadBalancers").await {
            Ok(found) => Ok(found),
            Err(failure) if failure.code == "LoadBalancerNotFound" => Ok(Vec::new()),
            Err(failure) => Err(failure.into()),
        }
    }

    pub(super) fn elb_tags(
        &self,
        parameters: Parameters,
        service: &ServiceId,
        settings: &Settings,
    ) -> Parameters {
        let mut tags = settings.tags.clone();
        tags.insert(self.cluster_tag(), "owned".to_owned());
        tags.insert("kubernetes.io/service-name".to_owned(), service.key.to_string());
        tags.insert("skiff.dev/service-uid".to_owned(), service.uid.clone());
        with_pairs(parameters, "Tags", &tags)
    }

    async fn create_balancer(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
        settings: &Settings,
    ) -> ProviderResult<Balancer> {
        let scheme = scheme(spec);
        let subnets = self.choose_subnets(scheme, settings).await?;
        let mut parameters =
            Parameters::default().with("Name", name).with("Type", "network").with("Scheme", scheme);
        parameters = with_subnets(parameters, &subnets, settings)?;
        if allowed_ranges(spec).is_some() {
            let group = self.narrow_security_group(name, spec).await?;
            self.admit_clients(&group, spec).await?;
            parameters = parameters.with("SecurityGroups.member.1", group.id);
        }

        let parameters = self.elb_tags(parameters, &spec.service, settings);
        self.client.create(&self.elb, "CreateLoadBalancer", &parameters).await?;

        let created = self.describe_balancers(name).await?.into_iter().find(|found| found.can_serve(spec));
        created.ok_or_else(|| {
            ProviderError::Transient(format!("load balancer {name} was created but is not visible yet"))
        })
    }

    /// The existing load balancer, unless it had to be deleted: ELB can neither change a scheme nor give a network load
    /// balancer its first security group.
    async fn reusable_balancer(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
    ) -> ProviderResult<Option<Balancer>> {
        let Some(found) = self.describe_balancers(name).await?.into_iter().next() else { return Ok(None) };
        if found.state != "failed" && found.can_serve(spec) {
            return Ok(Some(found));
        }

        tracing::warn!(service = %spec.service.key, name, "replacing the load balancer; its DNS name changes");
        self.delete_balancer(&found.arn).await?;
        Ok(None)
    }

    /// Applies the source ranges to a load balancer that has security groups. If EC2 or ELB refuses to narrow access, the
    /// listeners are deleted until a later sync succeeds.
    async fn update_access(
        &self,
        name: &str,
        balancer: &Balancer,
        spec: &LoadBalancerSpec,
    ) -> ProviderResult<()> {
        let narrowed = self.narrow_access(name, balancer, spec).await;

        let is_refused = matches!(
            narrowed,
            Err(ProviderError::Permanent(_) | ProviderError::Forbidden(_) | ProviderError::QuotaExceeded(_))
        );
        if is_refused && allowed_ranges(spec).is_some() {
            self.delete_listeners(&balancer.arn).await?;
        }

        self.admit_clients(&narrowed?, spec).await
    }

    /// Revokes the rules that the Service does not need, and makes their group the load balancer's only one.
    async fn narrow_access(
        &self,
        name: &str,
        balancer: &Balancer,
        spec: &LoadBalancerSpec,
    ) -> ProviderResult<SecurityGroup> {
        let group = self.narrow_security_group(name, spec).await?;
        if balancer.security_groups != [group.id.as_str()] {
            let parameters = Parameters::default()
                .with("LoadBalancerArn", &balancer.arn)
                .with("SecurityGroups.member.1", &group.id);
            self.client.call(&self.elb, "SetSecurityGroups", &parameters).await?;
        }
        Ok(group)
    }

    async fn delete_balancer(&self, arn: &str) -> ProviderResult<()> {
        let parameters = Parameters::default().with("LoadBalancerArn", arn);
        self.client.delete(&self.elb, "DeleteLoadBalancer", &parameters, "LoadBalancerNotFound").await
    }

    /// Returns the ARNs of the ports' target groups.
    async fn ensure_groups(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
        settings: &Settings,
    ) -> ProviderResult<Vec<String>> {
        let existing = self.target_groups(name).await?;
        let mut groups = Vec::new();
        for port in &settings.ports {
            let arn = self.ensure_target_group(name, &existing, &spec.service, settings, port).await?;
            self.ensure_targets(&arn, &port.port, &spec.nodes).await?;
            groups.push(arn);
        }
        Ok(groups)
    }
}

#[async_trait]
impl LoadBalancers for Aws {
    fn restore(&self, _: &[(ServiceId, Vec<Ingress>)]) {
        // AWS keeps the state.
    }

    fn warnings(&self, spec: &LoadBalancerSpec) -> Vec<String> {
        exposure::warnings(spec)
    }

    async fn ensure(&self, spec: &LoadBalancerSpec) -> ProviderResult<Vec<Ingress>> {
        let name = base_name(&self.cluster, &spec.service);
        let existing = self.reusable_balancer(&name, spec).await?;
        if let Some(balancer) = &existing
            && !balancer.security_groups.is_empty()
        {
            self.update_access(&name, balancer, spec).await?;
        }

        check_ports(&spec.ports)?;
        let settings = Settings::from_spec(spec)?;
        let is_new = existing.is_none();
        let balancer = match existing {
            Some(balancer) => balancer,
            None => self.create_balancer(&name, spec, &settings).await?,
        };

        let groups = self.ensure_groups(&name, spec, &settings).await?;
        self.ensure_listeners(&balancer.arn, &settings, &groups).await?;
        for old in self.target_groups(&name).await? {
            if !groups.contains(&old.arn) {
                self.delete_target_group(&old.arn).await?;
            }
        }

        // These come last, so that a refusal does not keep ports and targets from being updated.
        for group in &groups {
            self.ensure_attributes("TargetGroup", group, &settings.target_group_attributes).await?;
        }
        self.ensure_attributes("LoadBalancer", &balancer.arn, &settings.attributes).await?;
        if !is_new {
            self.ensure_tags(&balancer.arn, &settings.tags).await?;
            self.ensure_subnets(&balancer.arn, &balancer.scheme, &balancer.placement, &settings).await?;
        }

        match balancer.hostname.as_str() {
            "" => Err(ProviderError::Transient(format!("load balancer {name} has no DNS name yet"))),
            hostname => Ok(vec![Ingress { ip: None, hostname: Some(hostname.to_owned()) }]),
        }
    }

    async fn update(&self, spec: &LoadBalancerSpec) -> ProviderResult<()> {
        let name = base_name(&self.cluster, &spec.service);
        let existing = self.target_groups(&name).await?;

        for port in &Settings::from_spec(spec)?.ports {
            let wanted = target_group_name(&name, &port.target_protocol, port.port.port);
            let Some(group) = existing.iter().find(|group| group.name == wanted) else {
                return Err(ProviderError::NotFound(format!("target group {wanted}")));
            };
            self.ensure_targets(&group.arn, &port.port, &spec.nodes).await?;
        }
        Ok(())
    }

    async fn delete(&self, service: &ServiceId) -> ProviderResult<()> {
        let name = base_name(&self.cluster, service);
        for balancer in self.describe_balancers(&name).await? {
            self.delete_balancer(&balancer.arn).await?;
        }
        for group in self.target_groups(&name).await? {
            self.delete_target_group(&group.arn).await?;
        }

        // Verify the deletion: the finalizer is removed next, and nothing would check again.
        if self.describe_balancers(&name).await?.is_empty() {
            self.delete_security_group(&name).await
        } else {
            Err(ProviderError::Transient(format!("load balancer {name} is not deleted yet")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::ObjectKey;

    fn port(protocol: &str, port: u16) -> LoadBalancerPort {
        LoadBalancerPort { protocol: protocol.to_owned(), port, node_port: 30080, name: String::new() }
    }

    #[test]
    fn names_fit_and_differ_by_cluster_and_uid() {
        let service = |uid: &str| ServiceId { key: ObjectKey::new("a", "b"), uid: uid.to_owned() };
        let names =
            [("c", "1"), ("c", "2"), ("d", "1")].map(|(cluster, uid)| base_name(cluster, &service(uid)));
        assert_eq!(BTreeSet::from(names.clone()).len(), 3);
        for name in names {
            assert!(target_group_name(&name, "UDP", 65535).len() <= 32);
        }
    }

    #[test]
    fn unsupported_ports_are_rejected() {
        assert_eq!(check_ports(&[port("TCP", 53), port("UDP", 54)]), Ok(()));
        for (ports, words) in
            [(vec![port("TCP", 53), port("UDP", 53)], "port 53"), (vec![port("SCTP", 1)], "SCTP")]
        {
            let error = check_ports(&ports).expect_err("refused");
            assert!(
                matches!(&error, ProviderError::Permanent(message) if message.contains(words)),
                "{error}"
            );
        }
    }
}
