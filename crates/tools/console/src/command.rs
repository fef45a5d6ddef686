//! The command `skiff console`.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use api_client::session::KubeconfigFlags;
use api_machinery::entropy::Entropy;
use api_machinery::terminal;
use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, Sampling, forward};
use crate::contexts::{ContextSource, Contexts};
use crate::guard::Guard;
use crate::{browser, containment, server};

/// Flags of `skiff console`.
#[derive(Args, Clone, Debug)]
pub struct ConsoleFlags {
    /// Port on 127.0.0.1 to listen on; 0 picks a free one
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Print the link without opening a browser
    #[arg(long)]
    no_browser: bool,
    /// Offer and accept no action that changes the cluster
    #[arg(long)]
    read_only: bool,
    /// Namespace to show first; by default all, or that of the context if you may not list all
    #[arg(long, short = 'n')]
    namespace: Option<String>,
    /// With --context, also offer the kubeconfig's other contexts; otherwise --context confines the console to that one
    #[arg(long)]
    all_contexts: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

/// Serves the console until `shutdown`. `data_dir` gives the data directory of a server on this machine.
pub async fn run(
    flags: ConsoleFlags,
    data_dir: fn() -> Result<PathBuf>,
    shutdown: CancellationToken,
) -> Result<()> {
    containment::log_each_panic_once();

    let mut session = flags.kubeconfig.connect(flags.namespace.clone(), data_dir)?;
    let is_confined = flags.kubeconfig.names_context() && !flags.all_contexts;
    let (source, reach) = if is_confined {
        session.contexts.clear();
        (None, "in this context only")
    } else {
        (Some(ContextSource { flags: flags.kubeconfig, data_dir }), "in every context of the kubeconfig")
    };

    // A pod that served the page in its place could read the link's key.
    let listener =
        forward::listen(flags.port).await.context("failed to start the console; choose another --port")?;
    let address = listener.local_addr()?;

    let key = Entropy::from_os().uuid();
    let query = flags.namespace.map(|namespace| format!("?ns={namespace}")).unwrap_or_default();
    // Browsers send a fragment to no server.
    let link = format!("http://{address}/{query}#key={key}");
    why::command::print(&format!(
        "The console for {} is at\n\n    {link}\n\nThe link acts with your permissions, {reach}: keep it to yourself. Ctrl-C stops the console.\n",
        terminal::escape(format!("{} ({})", session.context, session.address).trim_start())
    ))?;

    let launch = if flags.no_browser { None } else { Some(browser::open(&link)) };
    if let Some(Err(error)) = &launch {
        eprintln!("Could not open a browser ({error:#}); open the link yourself.");
    }

    let cluster = Cluster::start(session, Sampling::Always, flags.read_only, shutdown.clone())?;
    let contexts = Contexts::new(cluster, source, shutdown.clone());
    shutdown.run_until_cancelled(server::serve(listener, Guard::new(address.port(), &key), contexts)).await;
    Ok(())
}
