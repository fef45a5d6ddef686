//! The node's name and address, the cluster domain, and the name of the server to join.

use std::net::IpAddr;
use std::time::Duration;

use api_machinery::names::{is_dns1123_subdomain, is_valid_label_value};
use host::network::links::LinkError;

use crate::finding::Finding;
use crate::setup::Setup;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn check(setup: &Setup) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(node) = &setup.node {
        findings.push(check_node_name(&node.name));
        findings.extend(check_cluster_domain(&node.cluster_domain));
        for address in &node.addresses {
            findings.push(check_node_address(*address).await);
        }
    }
    if let Some(url) = &setup.join {
        findings.extend(check_server_name(url).await);
    }
    findings
}

fn check_node_name(name: &str) -> Finding {
    const REMEDY: &str = "Pass --node-name, or change the hostname.";

    // The name is also the value of the label kubernetes.io/hostname.
    match is_dns1123_subdomain(name).into_iter().chain(is_valid_label_value(name)).next() {
        Some(problem) => Finding::failure(format!("the node name {name:?} is invalid: {problem}"), REMEDY),
        None if name.split('.').next() == Some("localhost") => {
            Finding::warning(format!("the node name {name} is not unique to this machine"), REMEDY)
        }
        None => Finding::passed(format!("the node name is {name}")),
    }
}

fn check_cluster_domain(domain: &str) -> Option<Finding> {
    let problem = is_dns1123_subdomain(&domain.trim_end_matches('.').to_lowercase()).into_iter().next()?;
    Some(Finding::failure(
        format!("--cluster-domain {domain:?} is invalid: {problem}"),
        "Use a DNS name such as cluster.local.",
    ))
}

async fn check_node_address(address: IpAddr) -> Finding {
    match host::network::links::underlay(address).await {
        Ok(_) if address.is_loopback() => Finding::warning(
            format!("the node's address {address} cannot be reached from pods or other nodes"),
            "Give the machine an address, or pass --node-ip.",
        ),
        Ok(underlay) => Finding::passed(format!("the node's address {address} is on {}", underlay.link)),
        Err(error @ LinkError::NoSuchAddress(_)) => Finding::failure(
            format!("--node-ip: {error}"),
            "Pass one of this machine's addresses (ip address). A public address behind NAT goes into --node-external-ip.",
        ),
        Err(error) => Finding::unknown(format!("the node's address {address}: {error}")),
    }
}

/// An invalid URL is reported where the flag is read.
async fn check_server_name(url: &str) -> Option<Finding> {
    let url: http::Uri = url.parse().ok()?;
    let name = url.host()?;
    if name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return None;
    }

    let problem = match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(_)) => return Some(Finding::passed(format!("the server's name {name} resolves"))),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };

    Some(Finding::warning(
        format!("--server: cannot resolve {name}: {problem}"),
        "Add it to DNS or /etc/hosts, or use the server's address.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn a_node_name_is_a_dns_name_and_a_label_value() {
        let long = format!("{0}.{0}", "a".repeat(40));
        let table = [
            ("web-1.example.com", Status::Passed),
            ("my_laptop", Status::Failure),
            (long.as_str(), Status::Failure),
            ("localhost.localdomain", Status::Warning),
        ];
        for (name, status) in table {
            assert_eq!(check_node_name(name).status, status, "{name}");
        }
    }
}
