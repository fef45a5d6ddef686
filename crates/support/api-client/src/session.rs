//! Finds the cluster, the user and the namespace as kubectl does.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use clap::Args;
use http_client::kubeconfig;
use offload::PathExt;
use serde_json::{Value, json};

use crate::kubeconfig::{Kubeconfig, KubeconfigError};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// kubectl's flags that select a cluster.
#[derive(Args, Clone, Debug, Default)]
pub struct KubeconfigFlags {
    // Not read by clap: the variable holds a list of files, and the flag only one.
    #[arg(
        long,
        help = "Kubeconfig to use; by default ~/.kube/config, or that of a server on this machine [env: KUBECONFIG]"
    )]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use instead of the current one
    #[arg(long)]
    context: Option<String>,
}

/// A client of the selected cluster.
pub struct Session {
    /// Acts as the kubeconfig's user.
    pub client: kube::Client,
    /// The namespace of the flag or the context, or `default`.
    pub namespace: String,
    /// The server's URL without any credentials.
    pub address: String,
    /// The selected cluster and user.
    pub config: Kubeconfig,
    /// The name of the context; empty in a pod.
    pub context: String,
    /// The names of all contexts of the kubeconfig, sorted.
    pub contexts: Vec<String>,
    /// The flags that select the same cluster in kubectl, whichever context and directory are current by then.
    pub cluster_flags: Vec<String>,
}

/// What the flags and the environment select.
struct Selection {
    config: Kubeconfig,
    /// The namespace of the context.
    namespace: Option<String>,
    context: String,
    contexts: Vec<String>,
    cluster_flags: Vec<String>,
}

impl KubeconfigFlags {
    /// Whether `--context` was given.
    pub fn names_context(&self) -> bool {
        self.context.is_some()
    }

    /// Selects the current context of a file.
    pub fn of_file(path: &Path) -> KubeconfigFlags {
        KubeconfigFlags { kubeconfig: Some(path.to_owned()), context: None }
    }

    /// Selects another context of the same kubeconfig.
    pub fn with_context(&self, context: &str) -> KubeconfigFlags {
        KubeconfigFlags { context: Some(context.to_owned()), ..self.clone() }
    }

    /// Creates a client. `namespace` is the flag's value, and `data_dir` gives the data directory of a server on this
    /// machine.
    pub fn connect(&self, namespace: Option<String>, data_dir: fn() -> Result<PathBuf>) -> Result<Session> {
        let local = || Ok(data_dir()?.join("server/cred/admin.kubeconfig"));
        let Selection { config, namespace: of_context, context, contexts, cluster_flags } =
            self.load(|name| std::env::var_os(name), local)?;
        let client = crate::connect::from_parsed(&config)?;

        let given = namespace.filter(|namespace| !namespace.is_empty());
        let namespace = given.or(of_context).unwrap_or_else(|| "default".to_owned());
        if let Some(problem) = names::is_dns1123_label(&namespace).first() {
            bail!("invalid namespace {namespace:?}: {problem}");
        }

        let address = config.endpoint.server.rsplit('@').next().unwrap_or_default().to_owned();
        Ok(Session { client, namespace, address, config, context, contexts, cluster_flags })
    }

    /// `variable` reads the environment, and `local` gives the last resort.
    fn load(
        &self,
        variable: impl Fn(&str) -> Option<OsString>,
        local: impl FnOnce() -> Result<PathBuf>,
    ) -> Result<Selection> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let mut file = self.kubeconfig.clone();
        let (source, mut config) = match (&self.kubeconfig, variable("KUBECONFIG")) {
            (Some(path), _) => (path.clone(), read(path).context("--kubeconfig")?),
            (None, Some(list)) => {
                let paths = Vec::from_iter(std::env::split_paths(&list));
                // In another directory, the variable would name another file.
                if let [only] = &paths[..]
                    && only.is_relative()
                {
                    file = Some(only.clone());
                }
                (list.into(), merge(paths)?)
            }
            (None, None) => {
                default_kubeconfig(variable, || local().inspect(|path| file = Some(path.clone())))?
            }
        };
        ensure!(has_cluster(&config), "{}: the kubeconfig is missing or has no cluster", source.display());

        if let Some(context) = &self.context {
            config["current-context"] = context.as_str().into();
        }

        let current =
            kubeconfig::current_context(&config).map_err(|error| KubeconfigError::new(&source, error))?;
        let namespace = current
            .map(|context| context.str_field("namespace"))
            .filter(|name| !name.is_empty())
            .map(str::to_owned);
        let is_in_pod = source == Path::new(SERVICE_ACCOUNT);
        let context = if is_in_pod { String::new() } else { config.str_field("current-context").to_owned() };

        let names = config.array_field("contexts").iter().map(|context| context.str_field("name").to_owned());
        let contexts = Vec::from_iter(BTreeSet::from_iter(names));

        let file = file.map(std::path::absolute).transpose().context("cannot find the working directory")?;
        let mut cluster_flags = Vec::from_iter(file.map(|file| format!("--kubeconfig={}", file.display())));
        if !context.is_empty() {
            cluster_flags.push(format!("--context={context}"));
        }
        Ok(Selection {
            config: Kubeconfig::for_tool(&config, &source, &cluster_flags)?,
            namespace,
            context,
            contexts,
            cluster_flags,
        })
    }
}

/// `~/.kube/config`, a pod's service account, or the local server's kubeconfig.
fn default_kubeconfig(
    variable: impl Fn(&str) -> Option<OsString>,
    local: impl FnOnce() -> Result<PathBuf>,
) -> Result<(PathBuf, Value)> {
    if let Some(path) = variable("HOME").map(|home| Path::new(&home).join(".kube/config")) {
        let config = merge([path.clone()])?;
        if has_cluster(&config) {
            return Ok((path, config));
        }
    }
    if let Some(config) = in_cluster(variable) {
        return Ok((SERVICE_ACCOUNT.into(), config));
    }

    let path = local()?;
    let config = read(&path).context(
        "found no kubeconfig in KUBECONFIG or ~/.kube/config; pass --kubeconfig, or run this as root on a server",
    )?;
    Ok((path, config))
}

fn in_cluster(variable: impl Fn(&str) -> Option<OsString>) -> Option<Value> {
    let text = |name: &str| variable(name)?.into_string().ok();
    let host = text("KUBERNETES_SERVICE_HOST")?;
    let port = text("KUBERNETES_SERVICE_PORT")?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };

    let file = |name: &str| format!("{SERVICE_ACCOUNT}/{name}");
    let namespace = text("POD_NAMESPACE").or_else(|| offload::fs::read_to_string(file("namespace")).ok());
    if !Path::new(&file("token")).is_regular_file() {
        return None;
    }

    let cluster =
        json!({"server": format!("https://{host}:{port}"), "certificate-authority": file("ca.crt")});
    let context = json!({"cluster": "pod", "user": "pod", "namespace": namespace.as_deref().map(str::trim)});
    Some(json!({
        "current-context": "pod",
        "contexts": [{"name": "pod", "context": context}],
        "clusters": [{"name": "pod", "cluster": cluster}],
        "users": [{"name": "pod", "user": {"tokenFile": file("token")}}],
    }))
}

fn has_cluster(config: &Value) -> bool {
    !config["clusters"][0].is_null()
}

/// Skips missing files.
fn merge(paths: impl IntoIterator<Item = PathBuf>) -> Result<Value> {
    let mut files = Vec::new();
    for path in paths {
        if !path.stat().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            files.push(read(&path)?);
        }
    }
    Ok(kubeconfig::merge(&files))
}

fn read(path: &Path) -> Result<Value, KubeconfigError> {
    kubeconfig::read(path).map_err(|error| KubeconfigError::new(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_found_and_merged_as_by_kubectl() {
        let root = tempfile::tempdir().expect("a directory");
        let path = |name: &str| root.path().join(name);
        let cluster = |name: &str| {
            format!(
                "clusters: [{{name: c, cluster: {{server: 'https://{name}', certificate-authority: ca}}}}]"
            )
        };
        let contexts = "current-context: shop\ncontexts: [{name: shop, context: {cluster: c, namespace: shop}}, \
                        {name: plain, context: {cluster: c}}]";
        std::fs::write(path("contexts"), contexts).expect("written");
        std::fs::write(path("empty"), "").expect("written");
        for name in ["a", ".kube", "local"] {
            std::fs::create_dir(path(name)).expect("created");
            std::fs::write(path(name).join("ca"), name).expect("written");
            std::fs::write(path(name).join("config"), cluster(name)).expect("written");
        }
        let load = |flags: KubeconfigFlags, list: &[&str], home: &str| {
            let variable = |name: &str| match name {
                "KUBECONFIG" => std::env::join_paths(list.iter().map(|name| path(name))).ok(),
                "HOME" => Some(path(home).into()),
                _ => None,
            };
            let Selection { config, namespace, .. } =
                flags.load(variable, || Ok(path("local/config"))).map_err(|error| error.to_string())?;
            Ok::<_, String>((String::from_utf8(config.endpoint.authority).expect("text"), namespace))
        };
        let none = KubeconfigFlags::default;
        let list = ["missing", "empty", "contexts", "a/config", "local/config"];
        assert_eq!(load(none(), &list, ""), Ok(("a".into(), Some("shop".into()))));
        let context = |name: &str| KubeconfigFlags { context: Some(name.into()), ..none() };
        assert_eq!(load(context("plain"), &list, ""), Ok(("a".into(), None)));
        assert!(load(context("lost"), &list, "").expect_err("unknown").contains("\"lost\" not found"));
        let file = KubeconfigFlags { kubeconfig: Some(path("local/config")), ..none() };
        assert_eq!(load(file, &list, ""), Ok(("local".into(), None)));
        assert_eq!(load(none(), &[], ""), Ok((".kube".into(), None)));
        assert_eq!(load(none(), &[], "a"), Ok(("local".into(), None)));
        assert!(load(none(), &["missing"], "").expect_err("no other cluster is used").contains("missing"));
    }
}
