//! What ACME changes in Traefik's manifest. Pure.

use anyhow::{Context as _, Result, ensure};
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::{Config, FILE, SECRET, SECRET_KEY, VOLUME};

/// Copies the saved file `$1` to `$2`, since Traefik cannot write to a Secret's volume and refuses a file that others can read.
///
/// Traefik never changes the address of an account. So one that lacks the text `$3` is left out, and Traefik registers a new one.
const RESTORE_SCRIPT: &str = r#"set -e; umask 077
[ -e "$1" ] || exit 0
{
  read -r start || true; read -r account || true
  case $account in *"$3"*) ;; '"Account":'*) account= ;; esac
  printf '%s\n' "$start" "$account"; cat
} <"$1" >"$2"
"#;

fn restore_command(config: &Config, saved: &str, file: &str) -> [String; 7] {
    let address = format!(r#""Email":{}"#, json!(config.email));
    ["/bin/sh", "-c", RESTORE_SCRIPT, "restore", saved, file, &address].map(str::to_owned)
}

/// The kubelet would expand `$(NAME)`.
fn escape(argument: String) -> String {
    argument.replace('$', "$$")
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

/// Whether a pod's spec has been through [`apply`].
pub fn is_applied_to(pod: &Value) -> bool {
    pod.array_field("volumes").iter().any(|volume| volume["name"] == VOLUME)
}

/// Changes nothing if the values of the HelmChartConfig rule it out.
pub fn apply(config: &Config, objects: &mut [Value]) -> Result<()> {
    const ONE_POD: &str = "--acme-email needs a Deployment with one replica, since a challenge must reach the pod that expects it";
    let deployment = objects.iter_mut().find(|object| object["kind"] == "Deployment").context(ONE_POD)?;
    let spec = &mut deployment["spec"];
    ensure!(spec["replicas"].as_u64().unwrap_or(1) <= 1, ONE_POD);

    // A pod tries its renewals as it starts, and then only a day later. So it must get the challenges before it is ready.
    spec["replicas"] = spec["replicas"].as_u64().unwrap_or(1).into();
    spec["strategy"] =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}});
    add_to_pod(config, &mut spec["template"]["spec"]);
    if let Some(service) = objects.iter_mut().find(|object| object["kind"] == "Service") {
        service["spec"]["publishNotReadyAddresses"] = true.into();
    }
    Ok(())
}

fn add_to_pod(config: &Config, pod: &mut Value) {
    let mount = json!({"name": VOLUME, "mountPath": "/acme"});
    let traefik = &mut pod["containers"][0];
    push(&mut traefik["volumeMounts"], mount.clone());

    // A CA that cannot be reached for a renewal is not logged as an error.
    let is_level = |flag: &Value| flag.str_or_empty().to_lowercase().starts_with("--log.level");
    if !traefik.array_field("args").iter().any(is_level) {
        push(&mut traefik["args"], "--log.level=INFO".into());
    }

    let resolver = format!("--certificatesresolvers.{}.acme", config.resolver());
    for flag in [
        format!("{resolver}.email={}", config.email),
        format!("{resolver}.caserver={}", config.server),
        format!("{resolver}.storage={FILE}"),
        format!("{resolver}.keytype=EC256"),
        format!("{resolver}.httpchallenge.entrypoint=web"),
        // Its errors are quoted in events.
        "--log.nocolor=true".to_owned(),
    ] {
        push(&mut traefik["args"], escape(flag).into());
    }

    let mut restore = json!({
        "name": "restore-certificates",
        "command": restore_command(config, &format!("/saved/{SECRET_KEY}"), FILE).map(escape),
        "volumeMounts": [mount, {"name": "acme-saved", "mountPath": "/saved", "readOnly": true}],
    });
    for field in ["image", "imagePullPolicy", "resources", "securityContext"] {
        if let Some(value) = traefik.get(field) {
            restore[field] = value.clone();
        }
    }

    push(&mut pod["initContainers"], restore);
    push(&mut pod["volumes"], json!({"name": VOLUME, "emptyDir": {"medium": "Memory", "sizeLimit": "16Mi"}}));
    push(
        &mut pod["volumes"],
        json!({"name": "acme-saved", "secret": {"secretName": SECRET, "optional": true}}),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acme::certificates::Certificates;

    #[expect(clippy::disallowed_methods, reason = "the script is what is tested")]
    fn restored(email: &str, saved: &str) -> Value {
        let directory = tempfile::tempdir().expect("a directory");
        let [from, to] = ["saved", "file"].map(|name| format!("{}/{name}", directory.path().display()));
        std::fs::write(&from, saved).expect("written");

        let config = Config { email: email.to_owned(), server: http::Uri::default() };
        let [shell, arguments @ ..] = restore_command(&config, &from, &to);
        assert!(std::process::Command::new(shell).args(arguments).status().expect("a shell").success());
        serde_json::from_slice(&std::fs::read(to).expect("a file")).expect("JSON")
    }

    #[test]
    fn a_pod_gets_the_saved_account_only_for_the_same_address() {
        let file = json!({"ca": {"Account": {"Email": "o'b*@example.com", "PrivateKey": "a\\b"}, "Certificates": []}});
        let saved = Certificates::parse(file.to_string().as_bytes(), "ca").expect("valid").encode("ca");

        assert_eq!(restored("o'b*@example.com", &saved), file);
        for other in ["b*@example.com", "*", "o'b*@example.co"] {
            assert_eq!(restored(other, &saved), json!({"ca": {"Certificates": []}}), "{other}");
        }

        // A Secret that was edited by hand loses nothing.
        for edited in [file.to_string(), format!("{file:#}")] {
            assert_eq!(restored("o'b*@example.com", &edited), file);
        }
    }

    #[test]
    fn several_pods_are_refused_and_left_as_they_are() {
        let config = Config {
            email: "a@example.com".to_owned(),
            server: http::Uri::from_static("https://ca.example/dir"),
        };
        for workload in [json!({"kind": "DaemonSet"}), json!({"kind": "Deployment", "spec": {"replicas": 2}})]
        {
            let mut objects = [workload.clone()];
            assert!(apply(&config, &mut objects).is_err());
            assert_eq!(objects, [workload]);
        }
    }
}
