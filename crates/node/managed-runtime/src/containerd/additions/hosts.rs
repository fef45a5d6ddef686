//! Translates `registries.yaml` for containerd: mirrors and TLS settings into a `hosts.toml` for each registry, and
//! credentials into its configuration. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use image_store::registries::{Endpoint, Host, Registries, Tls, WILDCARD};
use small_code::CollectBTree;

use super::rewrites;
use super::toml_text::{CRI, Document, quote};

/// The text of each `hosts.toml`, by the name of its directory.
pub(super) fn render(registries: &Registries, mirrors_only: bool) -> BTreeMap<String, String> {
    let with_tls = registries.configs.iter().filter(|(_, config)| config.tls.is_some()).map(|(host, _)| host);
    let hosts: BTreeSet<&Host> = registries.mirrors.keys().chain(with_tls).collect_btree();

    let mut files = BTreeMap::new();
    for host in hosts {
        let directory = if host.0 == WILDCARD { "_default" } else { &host.0 };
        files.insert(directory.to_owned(), hosts_file(registries, host, mirrors_only));
    }

    for (host, mirror) in &registries.mirrors {
        if !mirror.rewrite.is_empty() {
            // An alias leads only to the mirrors.
            files.insert(rewrites::alias(&host.0), hosts_file(registries, host, true));
        }
    }
    files
}

/// containerd tries each `[host]` in order, and then the server that the top level describes.
fn hosts_file(registries: &Registries, registry: &Host, mirrors_only: bool) -> String {
    let mirror = registries.mirror_of(registry);
    let mut mirrors: Vec<&Endpoint> = Vec::new();
    for endpoint in mirror.into_iter().flat_map(|mirror| &mirror.endpoint) {
        if !mirrors.contains(&endpoint) {
            mirrors.push(endpoint);
        }
    }
    let server = mirrors.pop_if(|last| mirrors_only || (last.host == *registry && last.path.is_empty()));

    let mut text = String::from("# Written by skiff from registries.yaml; changes are lost.\n");
    let tls = registries.tls_of(registry);
    let has_certificates = tls.is_some_and(|tls| tls.has_ca() || tls.has_client_certificate());
    match server {
        Some(server) => {
            text += &format!("server = {}\n{}", quoted_url(server), endpoint_settings(registries, server))
        }
        // Certificates are pointless over the plain HTTP that containerd would choose.
        None if registry.defaults_to_http() && has_certificates => {
            text += &format!("server = \"https://{}\"\n{}", registry.authority(), tls_settings(tls));
        }
        None => text += &tls_settings(tls),
    }

    // containerd 1.6 ignores a file without this table.
    text += "[host]\n";
    for mirror in mirrors {
        text += &format!("[host.{}]\n{}", quoted_url(mirror), endpoint_settings(registries, mirror));
    }
    text
}

fn quoted_url(endpoint: &Endpoint) -> String {
    let scheme = if endpoint.is_https { "https" } else { "http" };
    quote(&format!("{scheme}://{}{}", endpoint.host.authority(), endpoint.path))
}

fn endpoint_settings(registries: &Registries, endpoint: &Endpoint) -> String {
    let path = if endpoint.path.is_empty() { "" } else { "override_path = true\n" };
    let tls = if endpoint.is_https { tls_settings(registries.tls_of(&endpoint.host)) } else { String::new() };
    format!("capabilities = [\"pull\", \"resolve\"]\n{path}{tls}")
}

fn tls_settings(tls: Option<&Tls>) -> String {
    let mut text = String::new();
    let Some(tls) = tls else { return text };
    let path = |path: &Path| quote(&path.to_string_lossy());

    if tls.has_ca() {
        text += &format!("ca = [{}]\n", path(&tls.ca_file));
    }
    if tls.has_client_certificate() {
        text += &format!("client = [[{}, {}]]\n", path(&tls.cert_file), path(&tls.key_file));
    }
    if tls.insecure_skip_verify {
        text += "skip_verify = true\n";
    }
    text
}

/// The settings that give each host its credentials. containerd sends them to that host only.
pub(super) fn credential_settings(registries: &Registries) -> Document {
    let mut settings = Document::new();
    for (host, config) in &registries.configs {
        let Some(auth) = &config.auth else { continue };
        let fields = [
            ("username", &auth.username),
            ("password", &auth.password),
            ("auth", &auth.auth),
            ("identitytoken", &auth.identity_token),
        ];
        for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_empty()) {
            let key = ["plugins", CRI, "registry", "configs", host.authority(), "auth", name];
            settings.insert(key.map(str::to_owned).to_vec(), quote(value));
        }
    }
    settings
}
