//! The subnets of a load balancer, and its fixed addresses in them.

use std::collections::BTreeMap;

use roxmltree::Node;

use super::Aws;
use super::annotations::{FixedAddresses, Settings, invalid_annotation};
use super::client::{Pagination, Parameters};
use super::exposure::INTERNAL;
use super::xml::{items, tag, text};
use crate::provider::{ProviderError, ProviderResult};

/// A load balancer's subnets, each with its allocation IDs and private addresses.
pub(super) type Placement = BTreeMap<String, Vec<String>>;

pub(super) fn read_placement(balancer: Node<'_, '_>) -> Placement {
    let mut placement = Placement::new();
    for zone in items(balancer, &["AvailabilityZones"]) {
        let values = placement.entry(text(zone, &["SubnetId"]).to_owned()).or_default();
        for address in items(zone, &["LoadBalancerAddresses"]) {
            values.push(text(address, &["AllocationId"]).to_owned());
            values.push(text(address, &["PrivateIPv4Address"]).to_owned());
        }
    }
    placement
}

/// Adds the subnets to a request, with the Service's addresses if it has any.
pub(super) fn with_subnets(
    mut parameters: Parameters,
    subnets: &[String],
    settings: &Settings,
) -> ProviderResult<Parameters> {
    if settings.addresses.as_ref().is_some_and(|addresses| addresses.values.len() != subnets.len()) {
        let what =
            format!("or private-ipv4-addresses needs one entry for each subnet: {}", subnets.join(", "));
        return Err(invalid_annotation("eip-allocations", &what));
    }

    for (index, subnet) in subnets.iter().enumerate() {
        let number = index + 1;
        parameters = match &settings.addresses {
            None => parameters.with(format!("Subnets.member.{number}"), subnet),
            Some(FixedAddresses { field, values }) => parameters
                .with(format!("SubnetMappings.member.{number}.SubnetId"), subnet)
                .with(format!("SubnetMappings.member.{number}.{field}"), &values[index]),
        };
    }
    Ok(parameters)
}

/// Whether a load balancer has exactly these subnets, with the Service's address in each.
fn has_subnets(current: &Placement, subnets: &[String], settings: &Settings) -> bool {
    for (index, subnet) in subnets.iter().enumerate() {
        let Some(held) = current.get(subnet) else { return false };
        if let Some(addresses) = &settings.addresses
            && !held.contains(&addresses.values[index])
        {
            return false;
        }
    }
    current.len() == subnets.len()
}

struct Subnet {
    id: String,
    zone: String,
    name: String,
}

fn parse_subnets(page: Node<'_, '_>) -> Vec<Subnet> {
    let subnets = items(page, &["subnetSet"]).into_iter().map(|subnet| Subnet {
        id: text(subnet, &["subnetId"]).to_owned(),
        zone: text(subnet, &["availabilityZone"]).to_owned(),
        name: tag(subnet, "Name").unwrap_or_default().to_owned(),
    });
    subnets.collect()
}

impl Aws {
    async fn describe_subnets(&self, filter: &str, values: &[&str]) -> ProviderResult<Vec<Subnet>> {
        let parameters =
            Parameters::default().filter(1, "vpc-id", &[&self.config.vpc]).filter(2, filter, values);
        let action = "DescribeSubnets";
        Ok(self.client.list_pages(&self.ec2, action, parameters, Pagination::EC2, parse_subnets).await?)
    }

    /// The subnets of the annotation or of the configuration, in their order, or else a tagged one for each zone.
    pub(super) async fn choose_subnets(
        &self,
        scheme: &str,
        settings: &Settings,
    ) -> ProviderResult<Vec<String>> {
        if !settings.subnets.is_empty() {
            return self.named_subnets(&settings.subnets).await;
        }
        if !self.config.subnets.is_empty() {
            return Ok(self.config.subnets.clone());
        }

        let role = format!("kubernetes.io/role/{}", if scheme == INTERNAL { "internal-elb" } else { "elb" });
        let mut by_zone: BTreeMap<String, String> = BTreeMap::new();
        for Subnet { id, zone, .. } in self.describe_subnets("tag-key", &[&role]).await? {
            // The lowest ID wins, so that the choice does not depend on the order of the response.
            if by_zone.get(&zone).is_none_or(|chosen| id < *chosen) {
                by_zone.insert(zone, id);
            }
        }

        if by_zone.is_empty() {
            return Err(ProviderError::Permanent(format!(
                "no subnet of {} is tagged {role}",
                self.config.vpc
            )));
        }
        Ok(by_zone.into_values().collect())
    }

    async fn named_subnets(&self, entries: &[String]) -> ProviderResult<Vec<String>> {
        let is_id = |entry: &str| entry.starts_with("subnet-");
        let names: Vec<&str> = entries.iter().map(String::as_str).filter(|entry| !is_id(entry)).collect();
        let found =
            if names.is_empty() { Vec::new() } else { self.describe_subnets("tag:Name", &names).await? };

        let mut ids = Vec::new();
        for entry in entries {
            if is_id(entry) {
                ids.push(entry.clone());
                continue;
            }

            let named: Vec<&Subnet> = found.iter().filter(|subnet| subnet.name == *entry).collect();
            let [only] = named[..] else {
                let problem = format!("has {entry:?}, the name of {} subnets", named.len());
                return Err(invalid_annotation("subnets", &problem));
            };
            ids.push(only.id.clone());
        }
        Ok(ids)
    }

    /// Applies changed annotations to an existing load balancer. Without them, it keeps its subnets.
    pub(super) async fn ensure_subnets(
        &self,
        arn: &str,
        scheme: &str,
        current: &Placement,
        settings: &Settings,
    ) -> ProviderResult<()> {
        if settings.subnets.is_empty() && settings.addresses.is_none() {
            return Ok(());
        }

        let subnets = self.choose_subnets(scheme, settings).await?;
        let parameters =
            with_subnets(Parameters::default().with("LoadBalancerArn", arn), &subnets, settings)?;
        if !has_subnets(current, &subnets, settings) {
            self.client.call(&self.elb, "SetSubnets", &parameters).await?;
        }
        Ok(())
    }
}
