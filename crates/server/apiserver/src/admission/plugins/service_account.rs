//! ServiceAccount: defaults a pod's service account, mounts its token, and enforces mountable secrets.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use api_machinery::go_text::parse_bool;
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::{forbidden, is_core_resource, list_mut, object_to_create};
use crate::auth::tokens::POD_TOKEN_SECONDS;
use crate::types::references::{self, CONTAINERS};
use crate::types::{AdmissionRequest, Lookup, Operation};

const DEFAULT: &str = "default";
const TOKEN_MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
/// A controller creates the default service account of a new namespace, so a pod may arrive before it.
const MAX_ATTEMPTS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sets a new pod's service account, token volume and image pull secrets.
pub async fn admit(
    lookup: &dyn Lookup,
    entropy: &Entropy,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let namespace = request.info.namespace.clone();
    let Some(pod) = object_to_create(request, "pods") else { return Ok(()) };
    // A mirror pod must stay equal to its static pod, so it is only validated. As upstream, that happens in this phase too.
    if references::is_mirror(pod) {
        return validate(lookup, request).await;
    }
    if !pod["spec"].is_object() {
        return Ok(());
    }

    let spec = &mut pod["spec"];
    default_account_name(spec);
    let name = spec.str_field("serviceAccountName").to_owned();
    let Some(account) = wait_for_account(lookup, &namespace, &name).await? else {
        return Err(missing_account_error(request, &namespace, &name));
    };

    let Some(pod) = object_to_create(request, "pods") else { return Ok(()) };
    let spec = &mut pod["spec"];
    let automount = |object: &Value| object.get("automountServiceAccountToken").and_then(Value::as_bool);
    if automount(spec).or_else(|| automount(&account)).unwrap_or(true) {
        mount_token(spec, entropy);
    }
    let pull_secrets = account.array_field("imagePullSecrets");
    if !pull_secrets.is_empty() && spec.array_field("imagePullSecrets").is_empty() {
        spec["imagePullSecrets"] = pull_secrets.into();
    }

    if meta::annotation(&account, ENFORCE_MOUNTABLE_SECRETS).is_some() {
        validate(lookup, request).await
    } else {
        Ok(())
    }
}

fn default_account_name(spec: &mut Value) {
    if !spec.str_field("serviceAccountName").is_empty() {
        return;
    }

    let deprecated_name = spec.str_field("serviceAccount");
    let name = if deprecated_name.is_empty() { DEFAULT } else { deprecated_name }.to_owned();
    spec["serviceAccount"] = name.as_str().into();
    spec["serviceAccountName"] = name.into();
}

async fn wait_for_account(
    lookup: &dyn Lookup,
    namespace: &str,
    name: &str,
) -> Result<Option<Arc<Value>>, ApiError> {
    for attempt in 0.. {
        let found = lookup.get("", "serviceaccounts", namespace, name).await?;
        if found.is_some() || name != DEFAULT || attempt == MAX_ATTEMPTS {
            return Ok(found);
        }
        // Bounded, and only for the default account, which a controller is about to create.
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(None)
}

fn missing_account_error(request: &AdmissionRequest<'_>, namespace: &str, name: &str) -> ApiError {
    let cause = match api_machinery::names::is_path_segment(name).as_slice() {
        [] => format!("serviceaccount {name:?} not found"),
        problems => format!("invalid resource name {name:?}: [{}]", problems.join(" ")),
    };
    forbidden(request, format_args!("error looking up service account {namespace}/{name}: {cause}"))
}

/// Mounts the token, the cluster's CA and the namespace into every container that has nothing else there.
fn mount_token(spec: &mut Value, entropy: &Entropy) {
    let existing = spec
        .array_field("volumes")
        .iter()
        .map(|volume| volume.str_field("name"))
        .find(|name| name.starts_with(TOKEN_VOLUME_PREFIX));
    let (name, is_new) = match existing {
        Some(name) => (name.to_owned(), false),
        None => (format!("{TOKEN_VOLUME_PREFIX}{}", entropy.suffix(5)), true),
    };

    let mut is_mounted = false;
    for field in &CONTAINERS[..2] {
        let Some(Value::Array(containers)) = spec.get_mut(*field) else { continue };
        for container in containers {
            let Some(mounts) = list_mut(container, "volumeMounts") else { continue };
            if !mounts.iter().any(|mount| mount["mountPath"] == TOKEN_MOUNT_PATH) {
                mounts.push(json!({"name": name, "readOnly": true, "mountPath": TOKEN_MOUNT_PATH}));
                is_mounted = true;
            }
        }
    }

    if is_new
        && is_mounted
        && let Some(volumes) = list_mut(spec, "volumes")
    {
        volumes.push(token_volume(&name));
    }
}

fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 420, "sources": [
        {"serviceAccountToken": {"expirationSeconds": POD_TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [
            {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}},
        ]}},
    ]}})
}

/// Enforces mountable secrets where the account requests it. Mirror pods may reference none.
pub async fn validate(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let creates_pod = request.operation == Operation::Create && is_core_resource(request, "pods", "");
    let adds_ephemeral =
        request.operation == Operation::Update && is_core_resource(request, "pods", "ephemeralcontainers");
    if !creates_pod && !adds_ephemeral {
        return Ok(());
    }
    let Some(pod) = request.object.as_deref() else { return Ok(()) };
    if creates_pod && references::is_mirror(pod) {
        return validate_mirror_pod(request, pod);
    }

    let name = pod.str_at("/spec/serviceAccountName");
    let namespace = &request.info.namespace;
    if name.is_empty() {
        return Err(forbidden(
            request,
            format_args!("no service account specified for pod {namespace}/{}", meta::name(pod)),
        ));
    }
    // Without the account, its restrictions are unknown.
    let Some(account) = lookup.get("", "serviceaccounts", namespace, name).await? else {
        return Err(missing_account_error(request, namespace, name));
    };

    let enforced = meta::annotation(&account, ENFORCE_MOUNTABLE_SECRETS).and_then(parse_bool) == Some(true);
    if !enforced {
        return Ok(());
    }

    let refused = if adds_ephemeral {
        environment_secret_denial(&account, pod, &CONTAINERS[2..])
    } else {
        secret_denial(&account, pod)
    };
    refused.map_or(Ok(()), |why| Err(forbidden(request, why)))
}

fn validate_mirror_pod(request: &AdmissionRequest<'_>, pod: &Value) -> Result<(), ApiError> {
    let projects_token = pod
        .array_at("/spec/volumes")
        .iter()
        .flat_map(|volume| volume["projected"].array_field("sources"))
        .any(|source| source.get("serviceAccountToken").is_some());

    let why = if !pod.str_at("/spec/serviceAccountName").is_empty() {
        "a mirror pod may not reference service accounts"
    } else if !references::secrets(pod).is_empty() {
        "a mirror pod may not reference secrets"
    } else if projects_token {
        "a mirror pod may not use ServiceAccountToken volume projections"
    } else {
        return Ok(());
    };
    Err(forbidden(request, why))
}

fn lists_secret(account: &Value, field: &str, secret: &str) -> bool {
    account.array_field(field).iter().any(|entry| entry.str_field("name") == secret)
}

/// The first secret that the account does not list, as an error.
fn secret_denial(account: &Value, pod: &Value) -> Option<String> {
    let account_name = meta::name(account);
    for volume in pod.array_at("/spec/volumes") {
        let secret = volume.str_at("/secret/secretName");
        if !secret.is_empty() && !lists_secret(account, "secrets", secret) {
            return Some(format!(
                "volume with secret.secretName={secret:?} is not allowed because service account {account_name} does not reference that secret"
            ));
        }
        let sources = volume.array_at("/projected/sources").iter();
        for secret in sources.map(|source| source.str_at("/secret/name")) {
            if !secret.is_empty() && !lists_secret(account, "secrets", secret) {
                return Some(format!(
                    "volume with projected secret {secret:?} is not allowed because service account {account_name} does not reference that secret"
                ));
            }
        }
    }

    if let Some(why) = environment_secret_denial(account, pod, &CONTAINERS) {
        return Some(why);
    }

    for (index, reference) in pod.array_at("/spec/imagePullSecrets").iter().enumerate() {
        let secret = reference.str_field("name");
        if !lists_secret(account, "imagePullSecrets", secret) {
            return Some(format!(
                "imagePullSecrets[{index}].name={secret:?} is not allowed because service account {account_name} does not reference that imagePullSecret"
            ));
        }
    }
    None
}

/// The same for the environment of containers.
fn environment_secret_denial(account: &Value, pod: &Value, kinds: &[&str]) -> Option<String> {
    let account_name = meta::name(account);
    let because = |secret: &str| {
        format!(
            "referencing secret.secretName={secret:?} is not allowed because service account {account_name} does not reference that secret"
        )
    };

    for kind in kinds {
        let container_kind = match *kind {
            "initContainers" => "init container",
            "ephemeralContainers" => "ephemeral container",
            _ => "container",
        };
        for container in references::spec(pod).array_field(kind) {
            let name = container.str_field("name");
            for variable in container.array_field("env") {
                let secret = variable.str_at("/valueFrom/secretKeyRef/name");
                if !secret.is_empty() && !lists_secret(account, "secrets", secret) {
                    return Some(format!(
                        "{container_kind} {name} with envVar {} {}",
                        variable.str_field("name"),
                        because(secret)
                    ));
                }
            }

            for source in container.array_field("envFrom") {
                let secret = source.str_at("/secretRef/name");
                if !secret.is_empty() && !lists_secret(account, "secrets", secret) {
                    return Some(format!("{container_kind} {name} with envFrom {}", because(secret)));
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;

    fn write(pod: Value) -> Write {
        Write::new(Operation::Create, resource("", "Pod", "pods", Scope::Namespaced), "a", Some(pod), None)
    }

    fn account(rest: Value) -> Arc<Objects> {
        let mut account = json!({"metadata": {"name": "default", "namespace": "a"}});
        for (key, value) in rest.as_object().into_iter().flatten() {
            account[key] = value.clone();
        }
        Objects::of(&[("", "serviceaccounts", account)])
    }

    #[tokio::test]
    async fn the_token_is_mounted() {
        let lookup = account(json!({"imagePullSecrets": [{"name": "pull"}]}));
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "initContainers": [{"name": "i"}],
            "containers": [{"name": "c"}, {"name": "own", "volumeMounts": [{"name": "x", "mountPath": TOKEN_MOUNT_PATH}]}],
        }});
        let mut write = write(pod);
        admit(&*lookup, &Entropy::seeded(1), &mut write.request()).await.expect("admitted");
        let pod = write.object.expect("still there");
        let spec = &pod["spec"];
        assert_eq!(spec["serviceAccountName"], "default");
        assert_eq!(spec["imagePullSecrets"][0]["name"], "pull");
        let name = spec.str_at("/volumes/0/name");
        assert!(
            name.starts_with(TOKEN_VOLUME_PREFIX) && name.len() == TOKEN_VOLUME_PREFIX.len() + 5,
            "{name}"
        );
        assert_eq!(
            spec["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"]["expirationSeconds"],
            3607
        );
        for path in ["/initContainers/0/volumeMounts/0/name", "/containers/0/volumeMounts/0/name"] {
            assert_eq!(spec.str_at(path), name);
        }
        assert_eq!(spec["containers"][1]["volumeMounts"].as_array().map(Vec::len), Some(1));
    }

    #[tokio::test]
    async fn or_not() {
        let table = [
            (json!({"automountServiceAccountToken": false}), json!({}), false),
            (
                json!({"automountServiceAccountToken": false}),
                json!({"automountServiceAccountToken": true}),
                true,
            ),
            (json!({}), json!({"automountServiceAccountToken": false}), false),
        ];
        for (of_account, of_pod, want) in table {
            let mut spec = json!({"containers": [{"name": "c"}]});
            spec.as_object_mut().expect("an object").extend(of_pod.as_object().cloned().expect("an object"));
            let mut write = write(json!({"metadata": {"name": "p"}, "spec": spec}));
            admit(&*account(of_account), &Entropy::seeded(1), &mut write.request()).await.expect("admitted");
            assert_eq!(write.object.expect("still there")["spec"].get("volumes").is_some(), want);
        }
    }

    #[tokio::test]
    async fn references_to_secrets_are_refused_before_validation() {
        let lookup = account(
            json!({"metadata": {"name": "default", "namespace": "a", "annotations": {ENFORCE_MOUNTABLE_SECRETS: "true"}}}),
        );
        for annotations in [json!({}), json!({"kubernetes.io/config.mirror": "x"})] {
            let spec = json!({"volumes": [{"secret": {"secretName": "no"}}]});
            let mut write =
                write(json!({"metadata": {"name": "p", "annotations": annotations}, "spec": spec}));
            let error =
                admit(&*lookup, &Entropy::seeded(1), &mut write.request()).await.expect_err("refused");
            assert!(error.code() == 403 && error.message().contains("secret"), "{error}");
        }
    }

    #[tokio::test]
    async fn an_empty_name_is_no_secret_of_a_mirror_pod() {
        let lookup = account(json!({"metadata": {"name": "default", "namespace": "a"}}));
        let metadata = json!({"name": "p", "annotations": {"kubernetes.io/config.mirror": "x"}});
        let mut write = write(json!({"metadata": metadata, "spec": {"imagePullSecrets": [{}]}}));
        admit(&*lookup, &Entropy::seeded(1), &mut write.request()).await.expect("admitted");
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_account() {
        for (name, seconds) in [("x", 0), ("default", 1)] {
            let start = tokio::time::Instant::now();
            let mut write = write(json!({"metadata": {"name": "p"}, "spec": {"serviceAccountName": name}}));
            let error = admit(&*Objects::of(&[]), &Entropy::seeded(1), &mut write.request())
                .await
                .expect_err("refused");
            let why = format!("error looking up service account a/{name}: serviceaccount {name:?} not found");
            assert_eq!(error.message(), format!("pods \"p\" is forbidden: {why}"));
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test]
    async fn secrets_that_the_account_does_not_list() {
        let lookup = account(json!({
            "metadata": {"name": "default", "namespace": "a", "annotations": {ENFORCE_MOUNTABLE_SECRETS: "true"}},
            "secrets": [{"name": "ok"}],
        }));
        let env =
            |name: &str| json!([{"name": "V", "valueFrom": {"secretKeyRef": {"name": name, "key": "k"}}}]);
        let table = [
            (
                json!({"volumes": [{"secret": {"secretName": "ok"}}], "containers": [{"name": "c", "env": env("ok")}]}),
                true,
            ),
            (json!({"volumes": [{"secret": {"secretName": "no"}}]}), false),
            (json!({"volumes": [{"projected": {"sources": [{"secret": {"name": "no"}}]}}]}), false),
            (json!({"containers": [{"name": "c", "env": env("no")}]}), false),
            (json!({"initContainers": [{"name": "c", "env": env("no")}]}), false),
            (json!({"containers": [{"name": "c", "envFrom": [{"secretRef": {"name": "no"}}]}]}), false),
            (json!({"imagePullSecrets": [{"name": "no"}]}), false),
        ];
        for (mut spec, want) in table {
            spec["serviceAccountName"] = "default".into();
            let mut write = write(json!({"metadata": {"name": "p"}, "spec": spec}));
            let result = validate(&*lookup, &write.request()).await;
            assert_eq!(result.is_ok(), want, "{:?}: {result:?}", write.object);
        }
        let late = json!({"metadata": {"name": "p"}, "spec": {
            "serviceAccountName": "default",
            "ephemeralContainers": [{"name": "e", "envFrom": [{"secretRef": {"name": "no"}}]}],
        }});
        let pods = resource("", "Pod", "pods", Scope::Namespaced);
        let mut write = Write::new(Operation::Update, pods, "a", Some(late.clone()), Some(late))
            .to("ephemeralcontainers", "p");
        let error = validate(&*lookup, &write.request()).await.expect_err("refused");
        assert!(error.message().contains("ephemeral container e with envFrom"), "{error}");
        let error =
            validate(&*Objects::of(&[]), &write.request()).await.expect_err("the account was deleted");
        assert!(error.message().contains("error looking up service account"), "{error}");
    }
}
