//! Wires notifications into the server, and `skiff notify` to a kubeconfig.

use std::path::Path;

use anyhow::Result;
use api_client::Context;
use api_client::session::KubeconfigFlags;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use clap::{Args, Subcommand};
use datastore::Datastore;
use notify::notifier;
use notify::watchdog::{Api, Watchdog};
use small_code::SpawnBoxedInSet;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::process::tasks::run_in_server;

/// What a server has sent about its own store, below the data directory.
const RECORD: &str = "server/notifications.json";
/// An examination decodes its objects, and copies some of them.
const MEMORY_DIVISOR: u64 = 4;

/// Flags of `skiff notify`.
#[derive(Args)]
#[group(skip)]
#[command(mut_arg("kubeconfig", |flag| flag.global(true)))]
#[command(mut_arg("context", |flag| flag.global(true)))]
pub struct NotifyCommandFlags {
    #[command(subcommand)]
    command: NotifyCommand,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

#[derive(Subcommand)]
enum NotifyCommand {
    /// Have each server send a test message to its --notify-url, and call its --heartbeat-url
    Test,
}

pub async fn run(flags: NotifyCommandFlags) -> Result<()> {
    let session = flags.kubeconfig.connect(None, settings::config_file::data_dir)?;
    match flags.command {
        NotifyCommand::Test => notify::test_message::run(session.client).await,
    }
}

/// A server's notifications. Its watchdog runs for as long as this exists.
pub struct Notifications {
    config: notify::Config,
    api: watch::Sender<Option<Api>>,
    _watchdog: JoinSet<()>,
}

impl Notifications {
    /// Comes before the wait for a quorum, which may never end.
    pub fn watch_store(config: notify::Config, data_dir: &Path) -> Notifications {
        let (api, started) = watch::channel(None);
        let watchdog = Watchdog {
            config: config.clone(),
            file: data_dir.join(RECORD),
            api: started,
            clock: Clock::system(),
            entropy: Entropy::from_os(),
        };

        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(watchdog.run());
        Notifications { config, api, _watchdog: tasks }
    }

    /// Starts what needs the API. Of the servers that have a receiver, one examines the cluster.
    pub fn start(&self, context: Context, datastore: &Datastore, components: &mut JoinSet<Result<()>>) {
        self.api
            .send_replace(Some(Api { client: context.client.clone(), has_election: datastore.is_shared() }));

        let testing = notify::test_message::serve(context.clone(), self.config.clone());
        let shutdown = context.shutdown.clone();
        components.spawn_boxed(async move {
            shutdown.run_until_cancelled(testing).await;
            Ok(())
        });

        if self.config.has_receiver() {
            let max_bytes = host::memory::limit() as u64 / MEMORY_DIVISOR;
            let settings =
                notifier::Settings { config: self.config.clone(), store: datastore.store(), max_bytes };
            let run = move |context| notifier::run(context, settings.clone());
            components.spawn_boxed(run_in_server(context, notifier::NAME, datastore.is_shared(), run));
        }
    }
}
