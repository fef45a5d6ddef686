//! The listeners of a load balancer: one per Service port, with its certificates if it terminates TLS.

use roxmltree::Node;

use super::Aws;
use super::annotations::{PortSettings, Settings};
use super::client::Parameters;
use super::xml::{items, parse, text};
use crate::provider::{ProviderError, ProviderResult};

/// A listener, as ELB describes it.
struct Listener {
    arn: String,
    protocol: String,
    port: u16,
    target_group: String,
    /// The default certificate.
    certificate: Option<String>,
    tls_policy: String,
}

fn parse_listener(node: Node<'_, '_>) -> Listener {
    let first = |list, field| items(node, &[list]).first().map(|item| text(*item, &[field]).to_owned());
    Listener {
        arn: text(node, &["ListenerArn"]).to_owned(),
        protocol: text(node, &["Protocol"]).to_owned(),
        port: text(node, &["Port"]).parse().unwrap_or(0),
        target_group: first("DefaultActions", "TargetGroupArn").unwrap_or_default(),
        certificate: first("Certificates", "CertificateArn"),
        tls_policy: text(node, &["SslPolicy"]).to_owned(),
    }
}

/// The ARN of a listener's certificate, unless it is the default one.
fn parse_additional_certificate(node: Node<'_, '_>) -> Option<String> {
    if text(node, &["IsDefault"]) == "true" {
        return None;
    }
    Some(text(node, &["CertificateArn"]).to_owned())
}

impl Aws {
    async fn describe_listeners(&self, balancer: &str) -> ProviderResult<Vec<Listener>> {
        let parameters = Parameters::default().with("LoadBalancerArn", balancer);
        Ok(self.elb_pages("DescribeListeners", parameters, parse_listener, "Listeners").await?)
    }

    async fn delete_listener(&self, listener: &Listener) -> ProviderResult<()> {
        let parameters = Parameters::default().with("ListenerArn", &listener.arn);
        self.client.delete(&self.elb, "DeleteListener", &parameters, "ListenerNotFound").await
    }

    /// Makes a load balancer unreachable.
    pub(super) async fn delete_listeners(&self, balancer: &str) -> ProviderResult<()> {
        for listener in self.describe_listeners(balancer).await? {
            self.delete_listener(&listener).await?;
        }
        Ok(())
    }

    /// Ensures exactly one listener per port, given the ports' target groups. Obsolete ones are deleted first, so a port
    /// that should have TLS is never left without it.
    pub(super) async fn ensure_listeners(
        &self,
        balancer: &str,
        settings: &Settings,
        groups: &[String],
    ) -> ProviderResult<()> {
        let mut existing = Vec::new();
        for listener in self.describe_listeners(balancer).await? {
            let serves = |desired: &PortSettings| {
                desired.port.port == listener.port && desired.listener_protocol == listener.protocol
            };
            if settings.ports.iter().any(serves) {
                existing.push(listener)
            } else {
                self.delete_listener(&listener).await?
            }
        }

        for (desired, group) in settings.ports.iter().zip(groups) {
            let current = existing.iter().find(|listener| listener.port == desired.port.port);
            let arn = self.ensure_listener(balancer, current, settings, desired, group).await?;
            if desired.listener_protocol == "TLS" {
                self.ensure_certificates(&arn, &settings.certificates).await?;
            }
        }
        Ok(())
    }

    /// Returns the listener's ARN.
    async fn ensure_listener(
        &self,
        balancer: &str,
        current: Option<&Listener>,
        settings: &Settings,
        desired: &PortSettings,
        group: &str,
    ) -> ProviderResult<String> {
        let certificate =
            if desired.listener_protocol == "TLS" { settings.certificates.first() } else { None };
        let policy = certificate.and(settings.tls_policy.as_ref());

        let mut parameters = Parameters::default()
            .with("DefaultActions.member.1.Type", "forward")
            .with("DefaultActions.member.1.TargetGroupArn", group);
        if let Some(certificate) = certificate {
            parameters = parameters.with("Certificates.member.1.CertificateArn", certificate);
        }
        if let Some(policy) = policy {
            parameters = parameters.with("SslPolicy", policy);
        }

        let Some(current) = current else {
            let parameters = parameters
                .with("Protocol", &desired.listener_protocol)
                .with("Port", desired.port.port.to_string());
            return self.create_listener(&parameters.with("LoadBalancerArn", balancer)).await;
        };

        let is_current = current.target_group == group
            && certificate.is_none_or(|certificate| current.certificate.as_ref() == Some(certificate))
            && policy.is_none_or(|policy| current.tls_policy == *policy);
        if !is_current {
            let parameters = parameters.with("ListenerArn", &current.arn);
            self.client.call(&self.elb, "ModifyListener", &parameters).await?;
        }
        Ok(current.arn.clone())
    }

    async fn create_listener(&self, parameters: &Parameters) -> ProviderResult<String> {
        let response = self.client.create(&self.elb, "CreateListener", parameters).await?;
        let document = parse(&response)?;

        let created = items(document.root_element(), &["CreateListenerResult", "Listeners"]);
        let arn = created.first().map(|listener| parse_listener(*listener).arn);
        arn.ok_or_else(|| ProviderError::Transient("CreateListener: no listener in the response".to_owned()))
    }

    /// Ensures the certificates after the default one, among which clients choose by SNI.
    async fn ensure_certificates(&self, listener: &str, desired: &[String]) -> ProviderResult<()> {
        let resource = Parameters::default().with("ListenerArn", listener);
        let action = "DescribeListenerCertificates";
        let listing = self.elb_pages(action, resource.clone(), parse_additional_certificate, "Certificates");
        let current: Vec<String> = listing.await?.into_iter().flatten().collect();

        let mut changes = Vec::new();
        for arn in desired.iter().skip(1).filter(|arn| !current.contains(arn)) {
            changes.push(("AddListenerCertificates", arn));
        }
        for arn in current.iter().filter(|arn| !desired.contains(arn)) {
            changes.push(("RemoveListenerCertificates", arn));
        }

        for (action, arn) in changes {
            let parameters = resource.clone().with("Certificates.member.1.CertificateArn", arn);
            self.client.call(&self.elb, action, &parameters).await?;
        }
        Ok(())
    }
}
