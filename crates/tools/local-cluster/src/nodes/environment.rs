//! What nodes take over from this machine when they start: its proxy, DNS search domains and CAs.

use std::io::Read;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use host::process::{Identity, LinuxRunner, Runner};
use offload::PathExt;

use crate::layout::{DATA_DIR, Description, HOST_NAME, Layout, RESOLVER};
use crate::progress;

const LOOPBACK_HOSTS: [&str; 4] = ["localhost", "127.0.0.1", "0.0.0.0", "[::1]"];
/// Copies of the CAs that variables name, in a node's data directory.
const CA_DIRECTORY: &str = "machine-cas";
const MAX_CA_FILE_BYTES: u64 = 16 << 20;

/// Environment variables, by name and value.
pub type Variables = Vec<(String, String)>;

/// A node's resolv.conf.
pub fn render_resolv_conf(description: &Description) -> String {
    let mut text = format!("nameserver {}\n", description.subnet.switch());
    // A machine without the file has no search domains.
    let of_machine = std::fs::read_to_string(RESOLVER).unwrap_or_default();
    let domains = find_search_domains(&of_machine);
    // In an isolated cluster their queries fail, and musl then tries no further name.
    if description.internet && !domains.is_empty() {
        text += &format!("search {}\n", domains.join(" "));
    }
    text
}

/// The last `search` or `domain` line counts. If this machine is a pod, its cluster's domains would lead into ours.
fn find_search_domains(resolv_conf: &str) -> Vec<&str> {
    let mut domains = Vec::new();
    for line in resolv_conf.lines() {
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
        if matches!(words.next(), Some("search" | "domain")) {
            domains = words.filter(|domain| *domain != "." && !domain.ends_with("cluster.local")).collect();
        }
    }
    domains
}

/// Rewrites the resolv.conf of a running node, for the pods that start from now on.
pub async fn refresh_resolv_conf(description: &Description, init: Identity) -> Result<()> {
    // The file then belongs to this machine.
    if description.is_first_format()
        || description.volumes.iter().any(|volume| volume.target == Path::new(RESOLVER))
    {
        return Ok(());
    }

    let script = r#"umask 022; printf %s "$1" >"$0.new" && mv "$0.new" "$0""#;
    let words = ["sh", "-c", script, RESOLVER, &render_resolv_conf(description)];
    LinuxRunner
        .run(&host::process::machines::command_inside(init, words))
        .await
        .context("cannot write a node's resolv.conf")?;
    Ok(())
}

/// The proxy variables that must differ on a node. `lookup` reads one of this machine.
pub fn translate_proxy_variables(
    description: &Description,
    lookup: impl Fn(&str) -> Option<String>,
) -> Variables {
    let mut variables = read_proxy_variables(&lookup);
    for (_, url) in &mut variables {
        *url = replace_loopback(url, description.subnet.host());
    }

    let exempt = ["NO_PROXY", "no_proxy"].into_iter().filter_map(&lookup).find(|list| !list.is_empty());
    if !variables.is_empty() && exempt.as_deref() != Some("*") {
        // No proxy can reach into the cluster.
        let inner = description.inner_networks().join(",");
        let own = format!("{},{inner},{HOST_NAME},.svc,.cluster.local", description.subnet);
        let all = match exempt {
            Some(exempt) => format!("{exempt},{own}"),
            None => own,
        };
        variables.extend(["NO_PROXY", "no_proxy"].map(|name| (name.to_owned(), all.clone())));
    }
    variables
}

fn read_proxy_variables(lookup: impl Fn(&str) -> Option<String>) -> Variables {
    let mut variables = Variables::new();
    for prefix in ["", "CONTAINERD_"] {
        for name in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"] {
            let name = format!("{prefix}{name}");
            if let Some(url) = lookup(&name) {
                variables.push((name, url));
            }
        }
    }
    variables
}

/// The ports of the proxies that are on this machine's loopback.
pub fn list_loopback_proxies() -> Vec<u16> {
    read_proxy_variables(read_variable).iter().filter_map(|(_, url)| find_loopback_port(url)).collect()
}

fn find_loopback_port(url: &str) -> Option<u16> {
    let (start, end) = split_at_loopback(url)?;
    if let Some(port) = end.strip_prefix(':') {
        return port.split('/').next()?.parse().ok();
    }

    Some(match start.to_ascii_lowercase().split_once("://") {
        Some(("https", _)) => 443,
        Some(("socks5" | "socks5h", _)) => 1080,
        _ => 80,
    })
}

/// A node has its own loopback.
fn replace_loopback(url: &str, host_address: Ipv4Addr) -> String {
    match split_at_loopback(url) {
        Some((start, end)) => format!("{start}{host_address}{end}"),
        None => url.to_owned(),
    }
}

/// The text before and after a URL's host, if that is the loopback. The URL may lack a scheme.
fn split_at_loopback(url: &str) -> Option<(&str, &str)> {
    let after_scheme = url.find("://").map_or(0, |index| index + 3);
    let (start, rest) = url.split_at(url.rfind('@').map_or(after_scheme, |index| index + 1));
    for name in LOOPBACK_HOSTS {
        if let Some((host, end)) = rest.split_at_checked(name.len())
            && host.eq_ignore_ascii_case(name)
            && (end.is_empty() || end.starts_with([':', '/']))
        {
            return Some((start, end));
        }
    }
    None
}

/// A variable of this machine, unless it is empty.
pub fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Copies the CAs that `SSL_CERT_FILE` and `SSL_CERT_DIR` name to a node, and returns these variables for it. The node
/// borrows the system's CAs anyway.
pub fn copy_certificates(layout: &Layout, node: &str) -> Result<Variables> {
    let copies = layout.data_dir(node).join(CA_DIRECTORY);
    host::files::remove::remove_tree(&copies)?;
    let mut variables = Variables::new();

    if let Some(file) = read_variable("SSL_CERT_FILE") {
        write_bundle(&copies.join("bundle.pem"), &[file.into()])?;
        variables.push(("SSL_CERT_FILE".to_owned(), format!("{DATA_DIR}/{CA_DIRECTORY}/bundle.pem")));
    }
    if let Some(directories) = read_variable("SSL_CERT_DIR") {
        // As in OpenSSL, a directory of the list may be missing.
        let entries = directories.split(':').flat_map(std::fs::read_dir).flatten().flatten();
        let files: Vec<PathBuf> =
            entries.map(|entry| entry.path()).filter(|path| path.is_regular_file()).collect();
        write_bundle(&copies.join("directory/bundle.pem"), &files)?;
        variables.push(("SSL_CERT_DIR".to_owned(), format!("{DATA_DIR}/{CA_DIRECTORY}/directory")));
    }
    Ok(variables)
}

fn write_bundle(bundle: &Path, files: &[PathBuf]) -> Result<()> {
    let mut text = String::new();
    for file in files {
        match read_certificates(file) {
            Ok(certificates) => text += &certificates,
            Err(error) => {
                progress::note(&format!("warning: nodes do not get the CAs in {}: {error}", file.display()))
            }
        }
    }

    if let Some(directory) = bundle.parent() {
        std::fs::create_dir_all(directory)?;
    }
    Ok(host::files::write_atomic(bundle, text.as_bytes(), 0o644)?)
}

/// Only the certificates: a private key beside them stays on this machine.
fn read_certificates(file: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    let mut input = std::fs::File::open(file)?.take(MAX_CA_FILE_BYTES + 1);
    input.read_to_end(&mut bytes)?;
    ensure!(input.limit() > 0, "it is larger than 16 MiB");

    Ok(trust::pem::certificates(&bytes).iter().map(|der| pki::certificate_pem(der)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proxy_on_loopback_gets_another_address() {
        for (url, expected) in [
            ("http://127.0.0.1:3128", "http://10.0.0.254:3128"),
            ("LocalHost:3128", "10.0.0.254:3128"),
            ("socks5://localhost:a@b@[::1]/", "socks5://localhost:a@b@10.0.0.254/"),
            ("http://localhost.example:1", "http://localhost.example:1"),
        ] {
            assert_eq!(replace_loopback(url, Ipv4Addr::new(10, 0, 0, 254)), expected);
        }
    }

    #[test]
    fn only_a_proxy_on_loopback_opens_its_port() {
        for (url, expected) in [
            ("http://ann:1@127.0.0.1:3128/", Some(3128)),
            ("localhost", Some(80)),
            ("socks5://[::1]", Some(1080)),
            ("http://proxy.example:3128", None),
        ] {
            assert_eq!(find_loopback_port(url), expected, "{url}");
        }
    }

    #[test]
    fn the_last_list_of_search_domains_counts() {
        assert_eq!(
            find_search_domains("domain a\nsearch b svc.cluster.local\tc # d\n# search e"),
            ["b", "c"]
        );
        assert!(find_search_domains("search .").is_empty());
    }
}
