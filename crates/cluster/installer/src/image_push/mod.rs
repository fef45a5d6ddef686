//! `skiff images push` and `unpush`. Their requests take the way of a cluster upgrade, which only an administrator may use and
//! which `nodes/proxy` does not reach. `kubelet::image_push` serves them.

mod link;
mod source;
mod transfer;

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use api_machinery::image_name::full_image_name;
use api_machinery::terminal::escape;
use clap::Args;
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use kubelet::image_push::protocol::{Progress, Task};
use small_code::StableSort;
use tokio::time::Instant;

use self::link::Link;
use self::source::Source;
use crate::machines::client::{CallError, Client, POLL_INTERVAL};
use crate::machines::plan::{Machine, NodeState};
use crate::machines::survey::list_machines;

/// How many nodes are served at once.
const CONCURRENCY: usize = 16;

/// The flags that select nodes.
#[derive(Args, Clone, Debug)]
pub struct TargetFlags {
    /// Only this node, instead of all; may be repeated or separated by commas
    #[arg(long = "node", value_name = "NAME", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Seconds after which a node that cannot be reached is given up
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u32,
}

/// Sends the images of an archive to the nodes.
pub async fn push(archive: PathBuf, flags: TargetFlags, client: kube::Client) -> Result<()> {
    let client = Client(client);
    let links = connect(&client, &flags).await?;
    let source = Source::read(archive).await?;

    let failed = on_each_node(&links, &|link| Box::pin(transfer::push_images(link, &source))).await;
    ensure!(
        failed.is_empty(),
        "the push failed on {} of {} nodes: {}; they keep what they have received for the next push",
        failed.len(),
        links.len(),
        failed.join(", ")
    );
    Ok(())
}

/// Removes pushed images from the nodes.
pub async fn unpush(images: Vec<String>, flags: TargetFlags, client: kube::Client) -> Result<()> {
    let client = Client(client);
    let links = connect(&client, &flags).await?;
    let names: Vec<_> = images.iter().map(|name| full_image_name(name)).collect();

    let unknown = RefCell::new(names.clone());
    let failed = on_each_node(&links, &|link| Box::pin(remove_images(link, &names, &unknown))).await;
    ensure!(
        failed.is_empty(),
        "the removal failed on {} of {} nodes: {}",
        failed.len(),
        links.len(),
        failed.join(", ")
    );

    // After a typo, the image that was meant is still there.
    let unknown = unknown.into_inner();
    ensure!(unknown.is_empty(), "none of these nodes has {}", escape(&unknown.join(", ")));
    Ok(())
}

/// Takes the names that the node had out of `unknown`.
async fn remove_images(link: &Link<'_>, names: &[String], unknown: &RefCell<Vec<String>>) -> Result<()> {
    link.read_architecture().await?;
    let Progress::Removed(removed) = link.run(&Task::Remove(names.to_vec())).await? else {
        bail!("invalid response");
    };

    for (position, name) in names.iter().enumerate() {
        if removed.contains(&position) {
            unknown.borrow_mut().retain(|other| other != name);
            println!("{link}: removed {}", escape(name));
        } else {
            println!("{link}: does not have {}", escape(name));
        }
    }
    Ok(())
}

async fn connect<'a>(client: &'a Client, flags: &TargetFlags) -> Result<Vec<Link<'a>>> {
    let timeout = Duration::from_secs(flags.timeout.into());
    let mut machines = list_with_retries(client, timeout).await?;
    machines.retain(|machine| matches!(machine.node, NodeState::Ready | NodeState::NotReady));

    for name in &flags.nodes {
        ensure!(
            machines.iter().any(|machine| machine.name == *name),
            "--node: the cluster has no node {name:?}"
        );
    }
    machines.retain(|machine| flags.nodes.is_empty() || flags.nodes.contains(&machine.name));
    ensure!(!machines.is_empty(), "the cluster has no nodes");

    // Nodes that are down must not keep the others waiting.
    machines.stable_sort_by_key(|machine| machine.node != NodeState::Ready);
    Ok(machines.into_iter().map(|machine| Link::new(client, machine, timeout)).collect())
}

/// The poor link may be the one to the server.
async fn list_with_retries(client: &Client, timeout: Duration) -> Result<Vec<Machine>> {
    let deadline = Instant::now() + timeout;
    let mut has_reported = false;
    loop {
        let error = match list_machines(client, &[]).await {
            Ok(machines) => return Ok(machines),
            Err(error) => error,
        };

        match error.downcast_ref() {
            Some(CallError::Forbidden(message)) => return Err(forbidden(message)),
            Some(CallError::Unavailable(_)) if Instant::now() < deadline => {}
            _ => return Err(error),
        }
        if !std::mem::replace(&mut has_reported, true) {
            eprintln!("retrying: {error:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn forbidden(message: &str) -> anyhow::Error {
    anyhow!("only a cluster administrator can push or remove images: {message}")
}

/// Returns the names of the nodes on which the work has failed.
async fn on_each_node<'a>(
    links: &'a [Link<'a>],
    work: &dyn Fn(&'a Link<'a>) -> LocalBoxFuture<'a, Result<()>>,
) -> Vec<String> {
    let started = futures::stream::iter(links).map(|link| async move { (link, work(link).await) });
    let mut outcomes = started.buffer_unordered(CONCURRENCY);

    let mut failed = Vec::new();
    while let Some((link, outcome)) = outcomes.next().await {
        if let Err(error) = outcome {
            eprintln!("{link}: failed: {}", escape(&format!("{error:#}")));
            failed.push(link.to_string());
        }
    }
    failed.stable_sort();
    failed
}
