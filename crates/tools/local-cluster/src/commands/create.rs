//! `skiff cluster create`. A failed creation is rolled back.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::Api;
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::json;
use transport::retry::Backoff;

use crate::commands::options::{CreateFlags, Plan};
use crate::commands::switch_process::HostListeners;
use crate::commands::{dev_tools, membership, remove};
use crate::images::load::{self, Archive};
use crate::layout::mappings;
use crate::layout::{self, Description, HOST_NAME, Layout};
use crate::network::{kubeconfig, loopback, registry, switch};
use crate::nodes::readiness::{wait_until_ready, while_running};
use crate::owner::process::{self, Interruption};
use crate::owner::{requirements, sudo, user_namespace};
use crate::{context, images, nodes, progress};

/// Validates `server` or `agent` and its flags, as a start does. The binary provides this, since it defines the flags.
pub type CheckNodeCommand = fn(&[String]) -> Result<()>;

/// Creates a cluster and waits for its nodes. Removes it again on failure or interruption.
pub fn create(layout: &Layout, plan: Plan, flags: &CreateFlags, check: CheckNodeCommand) -> Result<()> {
    let mut description = plan.description;
    if layout.directory.exists() {
        // The dry run that decides who gets the cluster must not lead to a second one of this name, for root.
        ensure!(flags.dry_run && sudo::has_dropped_root(), exists_message(layout));
        return Ok(());
    }

    if !user_namespace::is_privileged() || user_namespace::is_inside() {
        let runtime = description.container_runtime.get_or_insert_with(|| "builtin".to_owned());
        ensure!(runtime == "builtin", "{runtime} needs root; use the built-in runtime, or sudo");
    }
    requirements::check_machine(layout, &description)?;
    requirements::check_subordinate_ids()?;
    HostListeners::bind(layout, &description)?;
    warn_of_hidden_network(&description)?;

    if flags.dry_run {
        for archive in plan.images.iter().filter(|image| !load::is_image_name(image) && *image != "-") {
            rustix::fs::access(archive, rustix::fs::Access::READ_OK)
                .with_context(|| format!("cannot read {archive}"))?;
        }
        user_namespace::enter(layout)?;
        // Invalid flags are no reason to give the cluster to root.
        if !sudo::has_dropped_root() {
            check_node_commands(layout, &description, check)?;
        }
        // They may have passwords, and the output ends up in the logs of CI.
        let registries = description.registries.is_some().then(|| json!("(hidden)"));
        let settings = Description { registries, ..description };
        println!("{:#}", json!({"name": layout.name, "images": plan.images, "settings": settings}));
        return Ok(());
    }

    for volume in &description.volumes {
        volume.create_source()?;
    }
    std::fs::create_dir_all(layout.root())
        .with_context(|| format!("cannot create {}", layout.root().display()))?;
    let archives =
        plan.images.iter().map(|image| Archive::open(image, layout.root())).collect::<Result<_>>()?;

    // systemd identifies the caller by its user ID, so this comes before the user namespace.
    requirements::request_cgroups(layout);
    user_namespace::enter(layout)?;
    process::block_on(create_or_roll_back(layout, &description, archives, flags))
}

fn exists_message(layout: &Layout) -> String {
    format!(
        "cluster {:?} already exists; choose another name, change it with `skiff cluster update`, or run `skiff cluster delete {0}`",
        layout.name
    )
}

fn check_node_commands(layout: &Layout, description: &Description, check: CheckNodeCommand) -> Result<()> {
    if !description.volumes.is_empty() {
        progress::note(
            "the nodes' flags were not validated, since they may name files that only the nodes see",
        );
        return Ok(());
    }

    for number in 0..description.nodes.len() {
        let role = if number < description.servers { "server" } else { "agent" };
        let mut command = vec![role.to_owned()];
        command.extend(nodes::configured_arguments(description, number));
        // It does not exist yet, and keeps the host's own installation out of this.
        command.push(format!("--data-dir={}", layout.directory.display()));
        check(&command).with_context(|| format!("{role} would not start"))?;
    }
    Ok(())
}

async fn create_or_roll_back(
    layout: &Layout,
    description: &Description,
    archives: Vec<Archive>,
    flags: &CreateFlags,
) -> Result<()> {
    let mut interruption = Interruption::listen()?;
    match std::fs::create_dir(&layout.directory) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => bail!(exists_message(layout)),
        created => created.with_context(|| format!("cannot create {}", layout.directory.display()))?,
    }

    let creation = async {
        let _lock = layout.lock()?;
        layout.save(description)?;
        for node in &description.nodes {
            layout::create_private_dir(&layout.data_dir(node))?;
        }
        for archive in archives {
            load::load(layout, archive).await?;
        }

        let timeout = Duration::from_secs(flags.timeout);
        progress::step("starting the nodes", start_nodes(layout, description, timeout)).await?;
        let waiting = wait_until_usable(layout, description, timeout);
        progress::step("waiting until they are ready", while_running(layout, &description.nodes, waiting))
            .await
    };

    if let Err(error) = interruption.guard(creation).await {
        if flags.retain {
            eprintln!(
                "keeping {layout} for `skiff cluster export-logs`; remove it with `skiff cluster delete {}`",
                layout.name
            );
            return Err(error);
        }
        eprintln!("removing the partially created cluster {:?}", layout.name);
        remove::remove(layout).await.with_context(|| format!("{error:#}; cleanup also failed"))?;
        return Err(error);
    }

    print_summary(layout, description, add_context(layout, flags).await);
    Ok(())
}

/// Returns the name of the context, if one was added. The cluster is usable without it, so a failure is only a warning.
async fn add_context(layout: &Layout, flags: &CreateFlags) -> Option<String> {
    // Root's kubeconfig is not the one that the caller of sudo uses.
    if flags.no_context || sudo::Caller::detect().is_some() {
        return None;
    }

    match context::add(layout).await {
        Ok(name) => Some(name),
        Err(error) => {
            progress::note(&format!("warning: no context was added to your kubeconfig: {error:#}"));
            None
        }
    }
}

async fn start_nodes(layout: &Layout, description: &Description, timeout: Duration) -> Result<()> {
    let names = &description.nodes;
    let switch = switch::ensure_running(layout).await?;
    for server in &names[..description.servers] {
        nodes::start_etcd_member(layout, switch, names, server).await?;
    }

    let (server, others) = names.split_first().context("a cluster needs at least one node")?;
    nodes::start(layout, switch, names, server).await?;
    // The other machines are prepared while the control plane starts.
    for node in others {
        nodes::power_on(layout, switch, names, node).await?;
    }

    let credentials = async {
        kubeconfig::write(layout, server, timeout).await.inspect_err(|_| print_log_tails(layout))?;
        kubeconfig::wait_for_file(&layout.node_token(server), timeout)
            .await
            .inspect_err(|_| print_log_tails(layout))
    };
    while_running(layout, &names[..1], credentials).await?;

    for node in others {
        membership::copy_credentials(layout, server, node)?;
        nodes::start(layout, switch, names, node).await?;
    }
    Ok(())
}

async fn wait_until_usable(layout: &Layout, description: &Description, limit: Duration) -> Result<()> {
    let started = tokio::time::Instant::now();
    wait_until_ready(layout, &description.nodes, limit).await.inspect_err(|_| print_log_tails(layout))?;

    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    // Pods are refused until it exists.
    let accounts = Api::<ServiceAccount>::namespaced(client, "default");
    let mut backoff = Backoff::from_millis(10, 200);
    while let Err(error) = accounts.get("default").await {
        ensure!(started.elapsed() < limit, "no default ServiceAccount within {limit:?}: {error}");
        backoff.wait().await;
    }

    images::synchronize(layout, &description.nodes).await?;
    registry::announce(layout).await
}

/// Says whether the cluster has network access, and how to change that.
pub fn describe_network(layout: &Layout, is_on: bool) -> String {
    if is_on {
        return format!(
            "network access is on: images can be pulled, and {layout} reaches each --loopback-port of this machine at {HOST_NAME}"
        );
    }
    format!(
        "network access is off: images cannot be pulled until you run `skiff cluster network on --name {}`",
        layout.name
    )
}

/// One line for each thing that the cluster shares with this machine.
pub fn describe_mappings(description: &Description) -> Vec<String> {
    let mut lines = mappings::describe_ports(&description.ports);
    lines.extend(loopback::describe(description));
    for volume in &description.volumes {
        let place = volume.node.map_or_else(|| "the nodes".to_owned(), layout::node_name);
        lines.push(format!("{:?} is {:?} on {place}", volume.source, volume.target));
    }
    if let Some(port) = description.registry_port {
        lines.push(format!("push and run images as localhost:{port}/NAME"));
    }
    if let Some((name, port)) = description.named_registry() {
        lines.push(format!("pods can also run them as {name}:{port}/NAME"));
    }
    lines
}

fn warn_of_hidden_network(description: &Description) -> Result<()> {
    let routes = std::fs::read_to_string("/proc/net/route").context("cannot read /proc/net/route")?;
    if description.internet
        && let Some(network) = description.subnet.find_hidden_route(&routes)
    {
        progress::note(&format!(
            "warning: the nodes' addresses {} hide a part of this machine's network {network}; choose others with --subnet",
            description.subnet
        ));
    }
    Ok(())
}

fn print_summary(layout: &Layout, description: &Description, context: Option<String>) {
    let name = &layout.name;
    let mut lines = vec![format!("cluster {name:?} is ready: {}", description.nodes.join(", "))];
    if !description.has_pod_network() {
        let pods = description.inner_networks()[0];
        lines
            .push(format!("its nodes are NotReady until you install a CNI plugin, with the pod CIDR {pods}"));
    }
    lines.push(describe_network(layout, description.internet));
    lines.extend(describe_mappings(description));
    if sudo::Caller::detect().is_some() {
        lines.push(format!("it belongs to root; for kubectl, save the output of `sudo skiff cluster kubeconfig --name {name}`"));
    } else if let Some(context) = context {
        lines.push(format!("kubectl's current context is now {context:?}"));
        lines.extend(dev_tools::advice(layout, description, &context));
    }
    lines.push(format!(
        "run `skiff cluster kubectl --name {name} get nodes`, or set KUBECONFIG={}",
        api_machinery::shell::quote(&layout.kubeconfig().to_string_lossy())
    ));

    // One write, since a reader such as `head -1` may leave after the first.
    let summary = lines.join("\n") + "\n";
    print!("{summary}");
}

/// Prints the end of each node's log, before the files are removed.
fn print_log_tails(layout: &Layout) {
    for node in layout.nodes().unwrap_or_default() {
        let text = std::fs::read_to_string(layout.data_dir(&node).join(nodes::LOG)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        for line in &lines[lines.len().saturating_sub(5)..] {
            eprintln!("{node}: {}", api_machinery::terminal::escape(line));
        }
    }
}
