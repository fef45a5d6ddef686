//! The name that a server's node keeps when the hostname changes.
//!
//! Under a new name it would be another Node, and pods with local volumes would wait for the old one for ever.

use std::path::Path;

use anyhow::Result;
use data_dir::layout::AgentFiles;
use pki::rotation::{CertificateInfo, certificates};

/// The name in the certificate that a server last issued for its own kubelet. A server replaces a missing or damaged
/// certificate, so neither is an error here.
pub fn registered(data_dir: &Path) -> Option<String> {
    let pem = offload::fs::read_to_string(AgentFiles::below(data_dir).serving_certificate).ok()?;
    let subject = CertificateInfo::of(certificates(&pem).first()?)?.subject;
    subject.split(", ").find_map(|part| part.strip_prefix("CN=system:node:")).map(str::to_owned)
}

/// Tells the user if the node's default name is not the hostname.
pub fn warn_if_not_hostname(data_dir: &Path) -> Result<()> {
    let hostname = kubelet::options::node_name(None)?;
    if let Some(node) = registered(data_dir).filter(|name| *name != hostname) {
        tracing::warn!(
            node,
            hostname,
            "the node keeps the name that it was registered with; --node-name sets another"
        );
    }
    Ok(())
}
