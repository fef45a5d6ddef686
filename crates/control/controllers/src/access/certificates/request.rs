//! Parses the PKCS #10 request of a CSR, and validates it against its signer's rules. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_client::subject::{Subject, SubjectError};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use small_code::CollectBTree;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

use super::{API_CLIENT, KUBELET_CLIENT, KUBELET_SERVING, der};

/// The group of nodes.
pub const NODES: &str = "system:nodes";
/// The prefix of node user names.
pub const NODE_USER: &str = "system:node:";

const KEY_ENCIPHERMENT: &str = "key encipherment";

/// Why a signer refuses a request, with upstream's messages for the `Failed` condition.
#[derive(Debug, thiserror::Error)]
pub enum RuleViolation {
    #[error("subject organization is not {NODES}")]
    Organization,
    #[error("subject common name does not begin with {NODE_USER}")]
    CommonName,
    #[error("{0} subjectAltNames are not allowed")]
    AlternativeNames(&'static str),
    #[error("DNS or IP subjectAltName is required")]
    NoAlternativeName,
    #[error("usages did not match [{}]", .0.join(" "))]
    KubeletUsages([&'static str; 3]),
    #[error("invalid usage for client certificate: {0}")]
    ClientUsage(String),
    #[error("missing required usage for client certificate: client auth")]
    NoClientAuth,
    #[error("signer {0} is not supported")]
    UnknownSigner(String),
}

/// The contents of a request whose signature was checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedCsr {
    /// The user's name.
    pub common_name: String,
    /// The subject has further common names. Go reads the last one as the user, and Skiff the first.
    pub has_several_common_names: bool,
    /// The user's groups.
    pub organizations: Vec<String>,
    /// Host names of a server.
    pub dns_names: BTreeSet<String>,
    /// Addresses of a server.
    pub addresses: BTreeSet<IpAddr>,
    /// There are names of other kinds: mail, URIs.
    pub has_other_names: bool,
    /// The name as it was sent, DER.
    pub subject: Vec<u8>,
    /// The public key as it was sent, DER.
    pub public_key: Vec<u8>,
    /// The alternative names as they were sent, DER, and whether they are critical.
    pub alternatives: Option<(Vec<u8>, bool)>,
}

/// Why a PKCS #10 request cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    BlockType,
    #[error(transparent)]
    Der(#[from] x509_parser::nom::Err<X509Error>),
    #[error("the request is not signed by its own key: {0}")]
    Signature(trust::SignatureError),
    #[error(transparent)]
    Subject(#[from] SubjectError),
}

/// Parses a request and verifies its signature.
pub fn parse(pem_bytes: &[u8]) -> Result<ParsedCsr, ParseError> {
    let block = trust::pem::blocks(pem_bytes).next().ok_or(ParseError::BlockType)?;
    if block.tag() != "CERTIFICATE REQUEST" {
        return Err(ParseError::BlockType);
    }

    let (_, request) = X509CertificationRequest::from_der(block.contents())?;
    trust::verify_request_signature(&request).map_err(ParseError::Signature)?;

    let info = &request.certification_request_info;
    let subject = Subject::read(&info.subject)?;
    let mut csr = ParsedCsr {
        subject: info.subject.as_raw().to_vec(),
        public_key: info.subject_pki.raw.to_vec(),
        common_name: subject.common_name,
        organizations: subject.organizations,
        has_several_common_names: info.subject.iter_common_name().count() > 1,
        ..ParsedCsr::default()
    };

    for attribute in info.iter_attributes() {
        let ParsedCriAttribute::ExtensionRequest(extensions) = attribute.parsed_attribute() else { continue };
        for extension in &extensions.extensions {
            if let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension() {
                csr.alternatives = Some((extension.value.to_vec(), extension.critical));
                for name in names.general_names.iter() {
                    csr.add_alternative_name(name);
                }
            }
        }
    }
    Ok(csr)
}

impl ParsedCsr {
    /// Encodes the alternative names again from the parsed ones, without loopback addresses.
    pub fn omit_loopback(&mut self) {
        self.addresses.retain(|address| !address.to_canonical().is_loopback());

        // The tags are those of `dNSName` and `iPAddress` in RFC 5280's `GeneralName`.
        let names = self.dns_names.iter().map(|name| der::element(0x82, name.as_bytes()));
        let addresses = self.addresses.iter().map(|address| match address {
            IpAddr::V4(address) => der::element(0x87, &address.octets()),
            IpAddr::V6(address) => der::element(0x87, &address.octets()),
        });
        let encoded: Vec<u8> = names.chain(addresses).flatten().collect();
        self.alternatives = Some((der::element(0x30, &encoded), false));
    }

    /// Records an alternative name.
    pub fn add_alternative_name(&mut self, name: &GeneralName<'_>) {
        match name {
            GeneralName::DNSName(name) => {
                self.dns_names.insert((*name).to_owned());
            }
            GeneralName::IPAddress(bytes) => match address_from_octets(bytes) {
                Some(address) => {
                    self.addresses.insert(address);
                }
                None => self.has_other_names = true,
            },
            _ => self.has_other_names = true,
        }
    }

    /// The node whose name this is.
    pub fn node_name(&self) -> Option<&str> {
        self.common_name.strip_prefix(NODE_USER).filter(|name| !name.is_empty())
    }

    fn check_node_subject(&self) -> Result<(), RuleViolation> {
        if self.organizations != [NODES] {
            return Err(RuleViolation::Organization);
        }
        match self.node_name() {
            Some(_) => Ok(()),
            None => Err(RuleViolation::CommonName),
        }
    }

    /// Validates the request against a signer's rules and these usages.
    pub fn validate_for_signer(&self, signer: &str, usages: &[String]) -> Result<(), RuleViolation> {
        match signer {
            KUBELET_CLIENT => self.validate_kubelet_client(usages),
            KUBELET_SERVING => self.validate_kubelet_serving(usages),
            API_CLIENT => check_client_usages(usages),
            _ => Err(RuleViolation::UnknownSigner(signer.to_owned())),
        }
    }

    /// The rules of upstream's `ValidateKubeletClientCSR`: the certificate names a node, and no host.
    fn validate_kubelet_client(&self, usages: &[String]) -> Result<(), RuleViolation> {
        self.check_node_subject()?;

        if !self.dns_names.is_empty() {
            return Err(RuleViolation::AlternativeNames("DNS"));
        }
        if !self.addresses.is_empty() {
            return Err(RuleViolation::AlternativeNames("IP"));
        }
        if self.has_other_names {
            return Err(RuleViolation::AlternativeNames("Email and URI"));
        }

        check_kubelet_usages(usages, ["client auth", "digital signature", KEY_ENCIPHERMENT])
    }

    /// The rules of upstream's `ValidateKubeletServingCSR`: the certificate names a node, and at least one host.
    fn validate_kubelet_serving(&self, usages: &[String]) -> Result<(), RuleViolation> {
        self.check_node_subject()?;

        if self.dns_names.is_empty() && self.addresses.is_empty() {
            return Err(RuleViolation::NoAlternativeName);
        }
        if self.has_other_names {
            return Err(RuleViolation::AlternativeNames("Email and URI"));
        }

        check_kubelet_usages(usages, ["digital signature", KEY_ENCIPHERMENT, "server auth"])
    }
}

fn address_from_octets(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        _ => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

fn check_client_usages(usages: &[String]) -> Result<(), RuleViolation> {
    let allowed = ["client auth", "digital signature", KEY_ENCIPHERMENT];
    if let Some(usage) = usages.iter().find(|usage| !allowed.contains(&usage.as_str())) {
        return Err(RuleViolation::ClientUsage(usage.clone()));
    }
    if !usages.iter().any(|usage| usage == "client auth") {
        return Err(RuleViolation::NoClientAuth);
    }
    Ok(())
}

/// A kubelet's usages must be exactly these. Key encipherment is optional, since only RSA keys have it.
fn check_kubelet_usages(usages: &[String], expected: [&'static str; 3]) -> Result<(), RuleViolation> {
    let usages: BTreeSet<&str> = usages.iter().map(String::as_str).chain([KEY_ENCIPHERMENT]).collect_btree();
    if usages == expected.into_iter().collect_btree::<BTreeSet<_>>() {
        Ok(())
    } else {
        Err(RuleViolation::KubeletUsages(expected))
    }
}

/// The usages of a request.
pub fn usages(request: &CertificateSigningRequest) -> Vec<String> {
    request.spec.usages.clone().unwrap_or_default()
}
