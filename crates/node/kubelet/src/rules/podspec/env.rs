//! A container's environment: its own variables, what it takes from config maps and secrets, and services.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ConfigMap, ConfigMapKeySelector, Container, EnvFromSource, EnvVar, EnvVarSource, FileKeySelector, Secret,
    SecretKeySelector, Service,
};

use super::downward::{Downward, field_ref_value, resource_field};
use super::{ConfigError, SizeBudget, expand};
use crate::rules::pod::{namespace, spec};

/// The text of each file, by its volume and path.
pub type EnvFiles = BTreeMap<(String, String), String>;

#[derive(Debug, Clone, Copy)]
pub struct EnvSources<'a> {
    pub downward: Downward<'a>,
    pub config_maps: &'a BTreeMap<String, Arc<ConfigMap>>,
    pub secrets: &'a BTreeMap<String, Arc<Secret>>,
    /// Services of its namespace, and `default/kubernetes`.
    pub services: &'a [Arc<Service>],
    pub files: &'a EnvFiles,
}

/// All variables, in order. As in upstream's `makeEnvironmentVariables`, `env` overrides `envFrom`, and both override Services.
/// Errors: a config map, secret or key is missing and not optional.
pub fn environment(
    sources: &EnvSources<'_>,
    container: &Container,
) -> Result<Vec<(String, String)>, ConfigError> {
    let services = service_variables(sources);
    let mut budget = SizeBudget::default();
    let mut known = BTreeMap::new();
    let mut ordered: Vec<(String, String)> = Vec::new();

    // A binary value of `envFrom` is an error only if nothing overrides it.
    let mut unusable = BTreeMap::new();
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        for (key, value) in resolve_env_from(sources, source)? {
            let name = format!("{prefix}{key}");
            let value = match value {
                Ok(text) => {
                    unusable.remove(&name);
                    text
                }
                Err(error) => {
                    known.remove(&name);
                    unusable.insert(name, error);
                    continue;
                }
            };
            budget.charge(name.len() + value.len())?;
            known.insert(name.clone(), value.clone());
            set_variable(&mut ordered, name, value);
        }
    }

    for variable in container.env.iter().flatten() {
        let Some(value) = value_of(sources, container, variable, &known, &services)? else { continue };
        budget.charge(value.len())?;
        unusable.remove(&variable.name);
        known.insert(variable.name.clone(), value.clone());
        set_variable(&mut ordered, variable.name.clone(), value);
    }

    if let Some((_, error)) = unusable.pop_first() {
        return Err(error);
    }

    ordered.extend(services.into_iter().filter(|(name, _)| !known.contains_key(name)));
    Ok(ordered)
}

/// The last value of a name wins, at the position of the first.
fn set_variable(ordered: &mut Vec<(String, String)>, name: String, value: String) {
    match ordered.iter_mut().find(|(known, _)| *known == name) {
        Some((_, old)) => *old = value,
        None => ordered.push((name, value)),
    }
}

fn value_of(
    sources: &EnvSources<'_>,
    container: &Container,
    variable: &EnvVar,
    known: &BTreeMap<String, String>,
    services: &BTreeMap<String, String>,
) -> Result<Option<String>, ConfigError> {
    if let Some(value) = variable.value.as_deref().filter(|value| !value.is_empty()) {
        let lookup = |name: &str| known.get(name).or_else(|| services.get(name)).cloned();
        return expand(value, &mut SizeBudget::default(), lookup).map(Some);
    }

    match &variable.value_from {
        Some(source) => resolve_value_from(sources, container, source),
        None => Ok(Some(String::new())),
    }
}

fn resolve_value_from(
    sources: &EnvSources<'_>,
    container: &Container,
    source: &EnvVarSource,
) -> Result<Option<String>, ConfigError> {
    if let Some(reference) = &source.field_ref {
        field_ref_value(&sources.downward, &reference.field_path).map(Some)
    } else if let Some(reference) = &source.resource_field_ref {
        resource_field(&sources.downward, &container.name, reference).map(Some)
    } else if let Some(reference) = &source.config_map_key_ref {
        config_map_key(sources, reference)
    } else if let Some(reference) = &source.secret_key_ref {
        secret_key(sources, reference)
    } else if let Some(reference) = &source.file_key_ref {
        file_key(sources.files, reference)
    } else {
        Ok(None)
    }
}

fn config_map_key(
    sources: &EnvSources<'_>,
    reference: &ConfigMapKeySelector,
) -> Result<Option<String>, ConfigError> {
    let ConfigMapKeySelector { key, name, optional } = reference;
    let optional = optional.unwrap_or(false);
    let Some(config_map) = sources.config_maps.get(name) else {
        return none_if_optional(optional, || format!("configmap {name:?} not found"));
    };

    match config_map.data.as_ref().and_then(|data| data.get(key)) {
        Some(value) => Ok(Some(value.clone())),
        None => none_if_optional(optional, || {
            format!("couldn't find key {key} in ConfigMap {}/{name}", namespace(sources.downward.pod))
        }),
    }
}

fn secret_key(
    sources: &EnvSources<'_>,
    reference: &SecretKeySelector,
) -> Result<Option<String>, ConfigError> {
    let SecretKeySelector { key, name, optional } = reference;
    let optional = optional.unwrap_or(false);
    let Some(secret) = sources.secrets.get(name) else {
        return none_if_optional(optional, || format!("secret {name:?} not found"));
    };

    match secret.data.as_ref().and_then(|data| data.get(key)) {
        Some(value) => secret_text(name, key, &value.0).map(Some),
        None => none_if_optional(optional, || {
            format!("couldn't find key {key} in Secret {}/{name}", namespace(sources.downward.pod))
        }),
    }
}

/// The OCI spec carries variables as UTF-8, and the kernel ends one at a NUL byte. A container does not start
/// with an altered value. The error never quotes it.
fn secret_text(secret: &str, key: &str, value: &[u8]) -> Result<String, ConfigError> {
    match str::from_utf8(value) {
        Ok(text) if !text.contains('\0') => Ok(text.to_owned()),
        _ => Err(ConfigError::new(format!(
            "key {key:?} of Secret {secret:?} has invalid UTF-8 or a NUL byte, which an environment variable cannot \
             hold; mount the Secret as a volume, or encode the value"
        ))),
    }
}

fn file_key(files: &EnvFiles, reference: &FileKeySelector) -> Result<Option<String>, ConfigError> {
    let FileKeySelector { key, optional, path, volume_name } = reference;
    let optional = optional.unwrap_or(false);
    let Some(text) = files.get(&(volume_name.clone(), path.clone())) else {
        return none_if_optional(optional, || {
            format!("env file {path:?} not found in volume {volume_name:?}")
        });
    };

    match super::env_file::lookup(text, key) {
        Ok(Some(value)) => Ok(Some(value.to_owned())),
        Ok(None) => none_if_optional(optional, || {
            format!("environment variable key {key:?} not found in file {path:?}")
        }),
        Err(reason) => Err(ConfigError::new(format!("couldn't parse env file {path:?}: {reason}"))),
    }
}

fn none_if_optional<T>(optional: bool, message: impl FnOnce() -> String) -> Result<Option<T>, ConfigError> {
    if optional { Ok(None) } else { Err(ConfigError::new(message())) }
}

fn resolve_env_from(
    sources: &EnvSources<'_>,
    source: &EnvFromSource,
) -> Result<BTreeMap<String, Result<String, ConfigError>>, ConfigError> {
    let mut variables = BTreeMap::new();
    if let Some(reference) = &source.config_map_ref {
        match sources.config_maps.get(&reference.name) {
            Some(map) => {
                for (key, value) in map.data.iter().flatten() {
                    variables.insert(key.clone(), Ok(value.clone()));
                }
            }
            None if reference.optional.unwrap_or(false) => {}
            None => return Err(ConfigError::new(format!("configmap {:?} not found", reference.name))),
        }
    }

    if let Some(reference) = &source.secret_ref {
        match sources.secrets.get(&reference.name) {
            Some(secret) => {
                for (key, value) in secret.data.iter().flatten() {
                    variables.insert(key.clone(), secret_text(&reference.name, key, &value.0));
                }
            }
            None if reference.optional.unwrap_or(false) => {}
            None => return Err(ConfigError::new(format!("secret {:?} not found", reference.name))),
        }
    }
    Ok(variables)
}

pub fn service_variables(sources: &EnvSources<'_>) -> BTreeMap<String, String> {
    let pod = sources.downward.pod;
    let mut variables = BTreeMap::new();
    // Upstream's `getServiceEnvVarMap` adds the API server's Service even without `enableServiceLinks`.
    for service in sources.services {
        let metadata = &service.metadata;
        if metadata.namespace.as_deref() == Some("default") && metadata.name.as_deref() == Some("kubernetes")
        {
            add_service(service, &mut variables);
        }
    }

    // The pod's own namespace comes last, so that it wins.
    if spec(pod).enable_service_links.unwrap_or(true) {
        for service in sources.services {
            if service.metadata.namespace.as_deref() == Some(namespace(pod)) {
                add_service(service, &mut variables);
            }
        }
    }
    variables
}

fn add_service(service: &Service, variables: &mut BTreeMap<String, String>) {
    let Some(service_spec) = &service.spec else { return };
    let address = service_spec.cluster_ip.as_deref().unwrap_or_default();
    if address.is_empty() || address == "None" {
        return;
    }
    let ports = service_spec.ports.as_deref().unwrap_or_default();
    let Some(first) = ports.first() else { return };

    let name = variable_name(service.metadata.name.as_deref().unwrap_or_default());
    let url_host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
    let mut add = |name: String, value: String| variables.insert(name, value);
    add(format!("{name}_SERVICE_HOST"), address.to_owned());
    add(format!("{name}_SERVICE_PORT"), first.port.to_string());

    // The rest imitates the variables of Docker links, as upstream's `makeLinkVariables` does.
    let first_protocol = first.protocol.as_deref().unwrap_or("TCP");
    let url = format!("{}://{url_host}:{}", first_protocol.to_lowercase(), first.port);
    add(format!("{name}_PORT"), url);
    for port in ports {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            add(format!("{name}_SERVICE_PORT_{}", variable_name(port_name)), port.port.to_string());
        }

        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let prefix = format!("{name}_PORT_{}_{protocol}", port.port);
        add(prefix.clone(), format!("{}://{url_host}:{}", protocol.to_lowercase(), port.port));
        add(format!("{prefix}_PROTO"), protocol.to_lowercase());
        add(format!("{prefix}_PORT"), port.port.to_string());
        add(format!("{prefix}_ADDR"), address.to_owned());
    }
}

fn variable_name(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}
