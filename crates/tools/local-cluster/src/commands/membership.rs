//! Adds nodes to a cluster and removes them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_client::Api;
use api_client::selector;
use data_dir::layout::SHARED_SERVER_FILES;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::DeleteParams;

use crate::commands::{power, remove};
use crate::images::{self, archives};
use crate::layout::{self, Layout, MAX_NODES, TOKEN};
use crate::network::switch;
use crate::nodes::readiness::{wait_until_ready, while_running};
use crate::owner::process::Interruption;
use crate::{nodes, progress};

const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Gives a node what it needs to join: a server's keys, or the token.
pub fn copy_credentials(layout: &Layout, server: &str, node: &str) -> Result<()> {
    let description = layout.description()?;
    let to = layout.data_dir(node);
    if layout::node_index(&description.nodes, node)? >= description.servers {
        return copy_private(&layout.node_token(server), &to.join(TOKEN));
    }

    let from = layout.data_dir(server);
    SHARED_SERVER_FILES.iter().try_for_each(|file| copy_private(&from.join(file), &to.join(file)))
}

fn copy_private(from: &Path, to: &Path) -> Result<()> {
    let bytes = std::fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
    layout::create_private_dir(to.parent().context("the path has no parent directory")?)?;
    host::files::write_atomic(to, &bytes, 0o600).with_context(|| format!("cannot write {}", to.display()))
}

/// Adds an agent with the lowest free number, and waits until it is ready. Removes it again on failure or interruption.
pub async fn add_node(layout: &Layout) -> Result<()> {
    nodes::require_server(layout)?;
    let mut description = layout.description()?;
    let free =
        (0..MAX_NODES).map(layout::node_name).enumerate().find(|(_, name)| !description.nodes.contains(name));
    let (index, node) = free.with_context(|| format!("a cluster has at most {MAX_NODES} nodes"))?;

    let mut interruption = Interruption::listen()?;
    description.nodes.insert(index, node.clone());
    layout.save(&description)?;

    let joining = async {
        let server = &description.nodes[0];
        copy_credentials(layout, server, &node)?;
        archives::share(layout, server, &node)?;
        let switch = switch::ensure_running(layout).await?;
        nodes::start(layout, switch, &description.nodes, &node).await?;

        let names = std::slice::from_ref(&node);
        while_running(layout, names, wait_until_ready(layout, names, JOIN_TIMEOUT)).await?;
        if let Err(error) = images::synchronize(layout, names).await {
            progress::note(&format!("warning: {error:#}"));
        }
        Ok(())
    };

    let activity = format!("starting {node} of {layout}");
    if let Err(error) = interruption.guard(progress::step(&activity, joining)).await {
        remove_node(layout, &node).await.with_context(|| format!("{error:#}; cleanup also failed"))?;
        return Err(error);
    }

    println!("{node} is ready in {layout}");
    Ok(())
}

/// Shuts an agent down, and deletes its Node, pods and files. It stays listed until then, so that a failed removal can be repeated.
pub async fn remove_node(layout: &Layout, node: &str) -> Result<()> {
    let mut description = layout.description()?;
    ensure!(
        layout::node_index(&description.nodes, node)? >= description.servers,
        "{node} runs the control plane and cannot be removed; stop it, or delete the cluster"
    );
    nodes::require_server(layout)?;

    power::stop(layout, &[node.to_owned()], power::GRACE_SECONDS).await?;
    delete_objects(layout, node)
        .await
        .with_context(|| format!("cannot delete the Node {node} and its pods"))?;
    remove::remove_cgroups(&format!("{}/{node}", layout.cgroup())).await?;
    host::files::remove::remove_tree(&layout.node(node))
        .with_context(|| format!("cannot remove the files of {node}"))?;

    description.nodes.retain(|other| other != node);
    layout.save(&description)?;
    println!("removed {node} from {layout}");
    Ok(())
}

/// The pod garbage collector would take about a minute, during which Services send requests to the dead pods.
async fn delete_objects(layout: &Layout, node: &str) -> Result<()> {
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let at_once = DeleteParams::default().grace_period(0);
    let ignore_missing = |outcome| match outcome {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        other => other,
    };

    ignore_missing(Api::<Node>::all(client.clone()).delete(node, &at_once).await)?;

    let on_node = selector::list_params(&selector::on_node(node));
    for pod in Api::<Pod>::all(client.clone()).list(&on_node).await?.items {
        let pods = Api::<Pod>::namespaced(client.clone(), &pod.metadata.namespace.unwrap_or_default());
        ignore_missing(pods.delete(&pod.metadata.name.unwrap_or_default(), &at_once).await)?;
    }
    Ok(())
}
