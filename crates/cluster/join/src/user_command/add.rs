//! `skiff user add` and `renew`.

use anyhow::{Context as _, Result, bail, ensure};
use api_client::path;
use clap::Args;
use http::Method;
use pki::access::{Report, Standing, is_person};
use serde_json::{Value, json};

use super::credential::{self, Cluster, CredentialFlags};
use super::remove::is_removed;
use super::{Administrator, bindings, pod_security, server};
use crate::user_kubeconfig::{parse_name, parse_namespace};

/// Flags of `skiff user add`.
#[derive(Args, Clone, Debug)]
pub struct AddFlags {
    /// Name of the person, as in role bindings
    #[arg(value_parser = parse_person)]
    name: String,
    /// ClusterRole to bind, such as view, edit or admin; it replaces the one that `add` gave there before
    #[arg(long, value_parser = parse_name)]
    role: String,
    /// Namespace in which the role applies; it is created if it does not exist
    #[arg(long, short = 'n', value_parser = parse_namespace, required_unless_present = "all_namespaces")]
    namespace: Option<String>,
    /// Bind the role for the whole cluster
    #[arg(long, short = 'A', conflicts_with = "namespace")]
    all_namespaces: bool,
    #[command(flatten)]
    credential: CredentialFlags,
}

/// Flags of `skiff user renew`.
#[derive(Args, Clone, Debug)]
pub struct RenewFlags {
    /// Name of the person
    #[arg(value_parser = parse_person)]
    name: String,
    /// Default namespace of the context; by default one in which the person has a role
    #[arg(long, short = 'n', value_parser = parse_namespace)]
    namespace: Option<String>,
    #[command(flatten)]
    credential: CredentialFlags,
}

fn parse_person(text: &str) -> Result<String> {
    let name = parse_name(text)?;
    ensure!(is_person(&name), "this name is reserved for the cluster's own components");
    Ok(name)
}

pub(super) async fn add(administrator: &Administrator, report: &Report, flags: &AddFlags) -> Result<()> {
    let client = &administrator.client;
    let (user, namespace) = (&flags.name, flags.namespace.as_deref());

    // All that can be wrong with the flags is found before anything changes.
    let cluster = Cluster::find(administrator, &flags.credential).await?;
    let mut earlier = bindings::find_added(client, user, namespace).await?;
    let role_path = path::object(bindings::RBAC, None, "clusterroles", &flags.role).context("--role")?;
    let role = server::get(client, &role_path).await?.into_found()?;
    let role = role.with_context(|| {
        format!("--role: there is no ClusterRole {:?}; try view, edit or admin", flags.role)
    })?;

    // The level comes before the role, so that no interruption leaves the role without it.
    match namespace {
        Some(namespace) => {
            let namespace = get_or_create_namespace(client, namespace).await?;
            if pod_security::can_write(&role) {
                pod_security::enforce_baseline(client, &report.pod_security, &namespace).await?;
            }
            if pod_security::can_change_level(&role) {
                eprintln!(
                    "warning: this role can remove the namespace's Pod Security level, and then take over the nodes; admin cannot"
                );
            }
        }
        None if pod_security::can_write(&role) => {
            eprintln!("warning: whoever can create pods in all namespaces can take over the nodes");
        }
        None => {}
    }

    // A restore brings the bindings of a removed person back, and an interrupted removal leaves them.
    if report.users.get(user).is_some_and(is_removed) {
        delete_added_bindings(client, user).await?;
        earlier = None;
    }

    let pair = credential::issue(client, user, &[], &flags.credential).await?;
    credential::try_out(administrator, user, &pair).await.context("the new certificate does not work")?;

    // A binding's role cannot change. One that stays keeps its age, which decides how much history its user sees.
    match earlier {
        Some(binding) if binding.role() == flags.role => {}
        Some(binding) => {
            binding.delete(client).await?;
            bindings::create(client, user, &flags.role, namespace).await?;
        }
        None => bindings::create(client, user, &flags.role, namespace).await?,
    }
    eprintln!("{user:?} has the role {:?} in {}.", flags.role, namespace.unwrap_or("all namespaces"));

    credential::print(&cluster, user, namespace, &pair, &flags.credential)
}

async fn delete_added_bindings(client: &kube::Client, user: &str) -> Result<()> {
    for binding in bindings::list_all(client).await? {
        if binding.was_added_for(user) {
            binding.delete(client).await?;
            eprintln!("Deleted {binding}, which was left from before the removal of {user:?}.");
        }
    }
    Ok(())
}

async fn get_or_create_namespace(client: &kube::Client, name: &str) -> Result<Value> {
    let path = path::object("v1", None, "namespaces", name)?;
    if let Some(namespace) = server::get(client, &path).await?.into_found()? {
        return Ok(namespace);
    }

    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let created =
        server::send(client, Method::POST, "/api/v1/namespaces", namespace.to_string()).await?.into_result();
    let created = created.with_context(|| format!("cannot create the namespace {name}"))?;
    eprintln!("Created the namespace {name}.");
    Ok(created)
}

pub(super) async fn renew(administrator: &Administrator, report: &Report, flags: &RenewFlags) -> Result<()> {
    let client = &administrator.client;
    let user = &flags.name;
    let mut own_bindings = bindings::list_all(client).await?;
    own_bindings.retain(|binding| binding.names_user(user));

    // The last one is the newest.
    let record = report.users.get(user).cloned().unwrap_or_default();
    let groups = match record.certificates.last() {
        Some(newest) if record.standing(newest, report.suspension) == Standing::Suspended => {
            bail!(
                "{user:?} is suspended since a restore; if that person should still have access, run `skiff user resume` first"
            )
        }
        Some(newest) => newest.groups.clone(),
        None if record.removed.is_some() => {
            bail!("{user:?} was removed; use `skiff user add` to give access again")
        }
        None if own_bindings.is_empty() => {
            bail!("{user:?} has no certificate and no role; see `skiff user list`")
        }
        None => Vec::new(),
    };
    ensure!(
        !groups.iter().any(|group| group == "system:masters"),
        "no CSR can have the group system:masters; use `skiff user add -A --role cluster-admin` instead"
    );

    let cluster = Cluster::find(administrator, &flags.credential).await?;
    let pair = credential::issue(client, user, &groups, &flags.credential).await?;
    credential::try_out(administrator, user, &pair).await.context("the new certificate does not work")?;

    if !groups.is_empty() {
        eprintln!("{user:?} keeps the groups {groups:?}.");
    }

    let namespace =
        flags.namespace.as_deref().or_else(|| own_bindings.iter().find_map(|binding| binding.namespace()));
    credential::print(&cluster, user, namespace, &pair, &flags.credential)
}
