//! Self-contained kubeconfig files.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::issue::Credential;

/// A kubeconfig of one cluster, one user and one context, all of the same name.
pub fn render(name: &str, server: &str, ca_pem: &str, credential: &Credential) -> String {
    let ca = STANDARD.encode(ca_pem);
    let certificate = STANDARD.encode(credential.certificate_pem());
    let key = STANDARD.encode(credential.key_pem());
    format!(
        "apiVersion: v1
kind: Config
clusters:
- name: {name}
  cluster:
    server: {server}
    certificate-authority-data: {ca}
contexts:
- name: {name}
  context:
    cluster: {name}
    user: {name}
current-context: {name}
users:
- name: {name}
  user:
    client-certificate-data: {certificate}
    client-key-data: {key}
"
    )
}
