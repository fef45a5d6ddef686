//! Translates k3d's `Simple` configuration, from v1alpha2 to v1alpha5.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use api_machinery::decode::yaml;
use image_store::registries::Registries;
use serde_json::Value;

use super::foreign::Field;
use super::{ConfigFile, check_size, read_bytes};

const DEFAULT_REGISTRY_PORT: Option<NonZeroU16> = NonZeroU16::new(5000);
const MAX_HOST_ALIASES: usize = 1000;
/// Flags of k3s for what a local cluster decides itself.
const FIXED_FLAGS: [&str; 3] = ["cluster-init", "node-name", "snapshotter"];

/// The indexes of the nodes.
struct Roles {
    servers: Range<usize>,
    agents: Range<usize>,
}

pub fn translate(root: &mut Field, file: &mut ConfigFile) -> Result<()> {
    expand_variables(&mut root.value, &mut file.warnings);
    file.settings.name = root.take("metadata.name").text()?.or(root.take("name").text()?);
    file.settings.subnet = root.take("subnet").text()?.filter(|subnet| subnet != "auto");
    file.set_api_address(&root.take("kubeAPI.hostIP"), &root.take("kubeAPI.hostPort"))?;
    if let Some(name) = root.take("kubeAPI.host").text()? {
        file.settings.server_args.push(format!("tls-san={name}"));
    }

    let servers: usize = root.take("servers").parse()?.unwrap_or(1);
    let node_count = servers.saturating_add(root.take("agents").parse()?.unwrap_or(0));
    check_size(node_count, 1)?;
    file.set_size(node_count, servers);
    let roles = Roles { servers: 0..servers, agents: servers..node_count };

    for mut entry in root.take("ports").items()? {
        let node = roles.select(&mut entry)?.first().copied();
        let port = entry.take("port").required_text()?;
        file.add_port(&entry.path, &port, node)?;
        file.report_unused(entry);
    }

    for mut entry in root.take("volumes").items()? {
        let nodes = roles.select(&mut entry)?;
        let volume = entry.take("volume").required_text()?;
        if nodes.is_empty() || !volume.starts_with(['/', '.', '~']) {
            file.warnings
                .push(format!("{} has no effect: it is a Docker volume, or for no node", entry.path));
        } else if nodes.len() == node_count {
            file.add_volume(&entry.path, &volume, None)?;
        } else {
            for node in nodes {
                file.add_volume(&entry.path, &volume, Some(node))?;
            }
        }
        file.report_unused(entry);
    }

    translate_registry(root.take("registries.create"), file)?;
    translate_registries_file(root.take("registries.config"), file)?;
    translate_host_aliases(root.take("hostAliases"), file)?;
    translate_flags(root, &roles, file)?;

    for option in ["k3d.wait", "kubeconfig.updateDefaultKubeconfig", "kubeconfig.switchCurrentContext"] {
        root.accept(&format!("options.{option}"), true);
    }
    for option in ["disableLoadbalancer", "disableImageVolume", "disableRollback"] {
        root.accept(&format!("options.k3d.{option}"), false);
    }
    Ok(())
}

fn translate_registry(mut registry: Field, file: &mut ConfigFile) -> Result<()> {
    if matches!(registry.value, Value::Null | Value::Bool(false)) {
        return Ok(());
    }

    registry.accept("hostPort", "random");
    registry.accept("host", "127.0.0.1");
    file.settings.registry = registry.take("hostPort").parse()?.or(DEFAULT_REGISTRY_PORT);

    let name = registry.take("name");
    let default_name = format!("k3d-{}-registry", file.settings.name.as_deref().unwrap_or("k3s-default"));
    let name = host_name(&name.path, &name.text()?.unwrap_or(default_name))?;
    // It has that name anyway, which must keep meaning the loopback address.
    if name != "localhost" {
        file.registry_name = Some(name);
    }

    // In v1alpha2 it is only a switch.
    if registry.value != true {
        file.report_unused(registry);
    }
    Ok(())
}

/// `registries.config` is the path of a `registries.yaml`, or with several lines its contents.
fn translate_registries_file(config: Field, file: &mut ConfigFile) -> Result<()> {
    let Some(path) = config.text()? else { return Ok(()) };
    let text = match config.value.as_str().filter(|text| text.contains('\n')) {
        Some(contents) => contents.to_owned(),
        None => {
            let bytes = read_bytes(Path::new(&path)).with_context(|| format!("{}: {path}", config.path))?;
            yaml::text(&bytes)?.into_owned()
        }
    };

    let registries = Registries::parse(&text).context(config.path.clone())?;
    file.warnings.extend(registries.warnings().map(|warning| format!("{}: {warning}", config.path)));
    file.registries = Some(registries.to_portable(&text)?);
    Ok(())
}

fn translate_host_aliases(aliases: Field, file: &mut ConfigFile) -> Result<()> {
    let mut count = 0;
    for mut entry in aliases.items()? {
        let ip = entry.take("ip");
        let address: IpAddr = ip.parse()?.with_context(|| format!("{} is missing", ip.path))?;

        for name in entry.take("hostnames").items()? {
            count += 1;
            ensure!(count <= MAX_HOST_ALIASES, "hostAliases may have at most {MAX_HOST_ALIASES} names");
            file.host_aliases
                .entry(host_name(&name.path, &name.required_text()?)?)
                .or_default()
                .push(address);
        }
        file.report_unused(entry);
    }
    Ok(())
}

/// A name in lower case that fits into /etc/hosts. Docker allows underscores.
fn host_name(path: &str, text: &str) -> Result<String> {
    let name = text.to_ascii_lowercase();
    let problems = api_machinery::names::is_dns1123_subdomain(&name.replace('_', "-"));
    ensure!(problems.is_empty(), "{path}: {text:?} is not a host name");
    Ok(name)
}

fn translate_flags(root: &mut Field, roles: &Roles, file: &mut ConfigFile) -> Result<()> {
    for (key, nodes) in [("extraServerArgs", &roles.servers), ("extraAgentArgs", &roles.agents)] {
        for entry in root.take(&format!("options.k3s.{key}")).items()? {
            add_flag(&entry, "", nodes.clone().collect(), roles, file)?;
        }
    }
    for (list, key, prefix) in [("extraArgs", "arg", ""), ("nodeLabels", "label", "node-label=")] {
        for mut entry in root.take(&format!("options.k3s.{list}")).items()? {
            let nodes = roles.select(&mut entry)?;
            add_flag(&entry.take(key), prefix, nodes, roles, file)?;
            file.report_unused(entry);
        }
    }

    let mut flags =
        file.settings.server_args.iter().chain(file.node_args.iter().map(|argument| &argument.flag));
    if !flags.any(|flag| flag.contains("traefik")) {
        file.warnings.push("unlike in k3d, Traefik runs only with --server-arg enable=traefik".to_owned());
    }
    Ok(())
}

fn add_flag(
    field: &Field,
    prefix: &str,
    mut nodes: Vec<usize>,
    roles: &Roles,
    file: &mut ConfigFile,
) -> Result<()> {
    let text = format!("{prefix}{}", field.required_text()?.trim_start_matches('-'));
    let flag = match text.split_once(['=', ' ']) {
        Some(("no-deploy", value)) => format!("disable={value}"),
        Some((name, value)) => format!("{name}={value}"),
        None => text,
    };
    let name = flag.split('=').next().unwrap_or_default();
    if nodes.is_empty() || FIXED_FLAGS.contains(&name) {
        file.warnings.push(format!("{} (--{name}) has no effect", field.path));
        return Ok(());
    }

    if name == "flannel-backend" {
        file.network_args.push(flag);
        return Ok(());
    }

    // A flag for a whole role also applies to nodes that are added later.
    let settings = &mut file.settings;
    for (role, flags) in
        [(&roles.servers, &mut settings.server_args), (&roles.agents, &mut settings.agent_args)]
    {
        if !role.is_empty() && role.clone().all(|node| nodes.contains(&node)) {
            flags.push(flag.clone());
            nodes.retain(|node| !role.contains(node));
        }
    }

    for node in nodes {
        file.add_node_flag(node, flag.clone())?;
    }
    Ok(())
}

impl Roles {
    /// The nodes that an entry's `nodeFilters` select, such as `agent:0,2` or `server[*]`; all if it has none.
    fn select(&self, entry: &mut Field) -> Result<Vec<usize>> {
        let filters = entry.take("nodeFilters").items()?;
        if filters.is_empty() {
            return Ok((0..self.agents.end).collect());
        }

        let mut selected = BTreeSet::new();
        for filter in filters {
            let text = filter.required_text()?;
            let invalid = || format!("{}: {text:?} selects no node of this file", filter.path);
            let mut parts = text.trim_end_matches(']').split([':', '[']);
            let role = match parts.next().unwrap_or_default() {
                "all" => 0..self.agents.end,
                "server" | "servers" => self.servers.clone(),
                "agent" | "agents" => self.agents.clone(),
                "loadbalancer" => continue,
                _ => bail!(invalid()),
            };
            for part in parts.next().unwrap_or("*").split(',') {
                selected.extend(select_part(role.clone(), part).with_context(invalid)?);
            }
        }
        Ok(selected.into_iter().collect())
    }
}

/// `*`, a number, or a range whose ends may be left out.
fn select_part(role: Range<usize>, part: &str) -> Option<Range<usize>> {
    if part == "*" {
        return Some(role);
    }

    let (first, last) = part.split_once('-').unwrap_or((part, part));
    let start = if first.is_empty() { role.start } else { role.clone().nth(first.parse().ok()?)? };
    let end = if last.is_empty() { role.end } else { role.clone().nth(last.parse().ok()?)? + 1 };
    Some(start..end)
}

/// k3d replaces `$NAME` and `${NAME}` from its environment.
fn expand_variables(value: &mut Value, warnings: &mut Vec<String>) {
    match value {
        Value::Array(items) => {
            for item in items {
                expand_variables(item, warnings);
            }
        }
        Value::Object(map) => {
            for item in map.values_mut() {
                expand_variables(item, warnings);
            }
        }
        Value::String(text) => *text = expand_text(text, warnings),
        _ => {}
    }
}

fn expand_text(text: &str, warnings: &mut Vec<String>) -> String {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let length = part.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count();
        let in_braces = part.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let (name, rest) = in_braces.unwrap_or(part.split_at(length));

        match std::env::var(name) {
            Ok(value) => expanded += &value,
            Err(_) if name.is_empty() => expanded.push('$'),
            Err(_) => warnings.push(format!("the variable {name} is not set, and counts as empty")),
        }
        expanded += rest;
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
apiVersion: k3d.io/v1alpha5
kind: Simple
metadata: {name: "${CARGO_PKG_NAME}-1"}
agents: 3
token: secret
ports: [{port: "7000-7001:80-81", nodeFilters: [loadbalancer]}]
volumes: [{volume: "/usr:/mnt/a", nodeFilters: ["server:0", "agent:*"]}]
hostAliases: [{ip: 192.0.2.5, hostnames: [NAS.test, nas]}]
registries:
  create: {name: registry.localhost, hostPort: "5001"}
  config: |
    mirrors: {docker.io: {endpoint: ["http://nas.test:5000"]}}
options:
  k3d: {wait: true}
  k3s:
    extraArgs: [{arg: --disable=traefik, nodeFilters: ["server:*"]}]
    nodeLabels: [{label: a=b, nodeFilters: ["agent:1-"]}]
"#;

    #[test]
    fn each_field_takes_effect_on_its_nodes_or_is_reported() {
        let file = ConfigFile::parse(FILE).expect("valid");

        assert_eq!(file.cluster_name(), Some("local-cluster-1"));
        assert_eq!((file.settings.nodes, file.settings.registry), (Some(4), NonZeroU16::new(5001)));
        assert_eq!((file.ports.len(), file.volumes[0].node), (2, None));
        assert_eq!(file.settings.server_args, ["disable=traefik"]);
        assert_eq!(file.node_args.iter().map(|argument| argument.node).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(Vec::from_iter(file.host_aliases.keys()), ["nas", "nas.test"]);
        assert_eq!(file.registry_name.as_deref(), Some("registry.localhost"));
        assert!(file.registries.is_some_and(|file| file["mirrors"]["docker.io"].is_object()));
        assert_eq!(file.warnings, ["token has no effect"]);
    }

    #[test]
    fn registries_are_validated_and_their_passwords_stay_text() {
        let parse = |registries: &str| {
            ConfigFile::parse(&format!(
                "{{apiVersion: k3d.io/v1alpha5, kind: Simple, registries: {registries}}}"
            ))
        };

        let file = parse(r#"{config: "configs:\n a: {}\n a: {auth: {username: no, password: 0123}}"}"#);
        let auth = &file.expect("k3d takes it").registries.expect("set")["configs"]["a"]["auth"];
        assert_eq!([&auth["username"], &auth["password"]], ["no", "0123"]);

        assert!(parse(r#"{config: "mirrors:\n a: {endpoint: ['ftp://b']}"}"#).is_err());
        assert_eq!(parse("{create: {name: localhost}}").expect("valid").registry_name, None);
    }
}
