//! Runs the scheduler or a controller manager inside `skiff server`, with the serving and election flags of its `--kube-*-arg`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use clap::Args;
use field_support::flags::Program;
use small_code::SpawnBoxed;
use transport::retry::Backoff;

use super::leader_election::LeaderElection;
use super::log_filter::extend_log_filter;
use super::secure_serving::SecureServing;
use crate::Context;
use crate::lease::{Timing, WriteGate, run_while_leading_with};

/// Between attempts to open a default port that is in use.
const LISTEN_BACKOFF: Backoff = Backoff::from_millis(500, 60_000);

#[derive(Args)]
struct EmbeddedFlags<T: Args> {
    #[command(flatten)]
    own: T,
    #[arg(long)]
    secure_port: Option<u16>,
    #[command(flatten)]
    serving: SecureServing,
    #[command(flatten)]
    election: LeaderElection,
}

/// Parses the arguments of a flag such as `--kube-apiserver-arg`, logs their warnings and applies `v`.
pub fn parse_args<T: Args>(program: &Program, args: &[String]) -> Result<T> {
    let (flags, warnings) = program.parse_args(args).map_err(anyhow::Error::msg)?;
    for warning in &warnings {
        tracing::warn!("{}: {warning}", program.name);
    }
    extend_log_filter(&program.log_directives(args));
    Ok(flags)
}

/// Whether any of the `name=value` arguments sets a flag of [`SecureServing`].
fn has_serving_flag(args: &[String]) -> bool {
    let names: Vec<_> = args.iter().filter_map(|arg| arg.trim_start_matches('-').split('=').next()).collect();
    let command = SecureServing::augment_args(clap::Command::new("serving"));
    let mut serving_flags = command.get_arguments().filter_map(clap::Arg::get_long);
    serving_flags.any(|flag| names.iter().any(|name| name.replace('_', "-") == flag))
}

/// How a component runs inside the server. By default it has no listener.
#[derive(Clone, Debug, Default)]
pub struct Embedded {
    serving: Option<(SecureServing, u16)>,
    /// No flag requested the listener, so a failure to open it is not fatal.
    is_optional: bool,
    timing: Timing,
    gate: WriteGate,
}

impl Embedded {
    /// Parses `name=value` arguments into the component's own flags and the common ones. Any serving flag opens `port`.
    pub fn parse<T: Args>(
        program: &Program,
        args: &[String],
        port: u16,
        elects: bool,
    ) -> Result<(T, Embedded)> {
        let with_default = [&["bind-address=127.0.0.1".to_owned()], args].concat();
        let EmbeddedFlags { own, secure_port, serving, election } = parse_args(program, &with_default)?;
        ensure!(
            election.leader_elect || !elects,
            "--leader-elect=false: servers that share a datastore must elect a leader"
        );

        let default_port = if has_serving_flag(args) { Some(port) } else { None };
        let port = secure_port.or(default_port);
        if port.is_some() {
            // Invalid TLS settings are reported now, before the server starts.
            serving.tls(program.name)?;
        }

        let embedded = Embedded {
            serving: port.map(|port| (serving, port)),
            is_optional: false,
            timing: election.timing()?,
            gate: WriteGate::default(),
        };
        Ok((own, embedded))
    }

    /// Listens on `port` of loopback unless flags say otherwise, and by default accepts the certificates of `client_ca`.
    #[must_use]
    pub fn with_default_listener(mut self, port: u16, client_ca: PathBuf) -> Self {
        self.is_optional = self.serving.is_none();
        let (serving, _) = self.serving.get_or_insert_with(|| (SecureServing::on_loopback(), port));
        serving.client_ca_file.get_or_insert(client_ca);
        self
    }

    /// The gate that must guard every client of the component besides that of its context.
    pub fn write_gate(&self) -> WriteGate {
        self.gate.clone()
    }

    /// Runs the component until shutdown. With an `identity` it runs whenever this server holds the Lease `name`: losing the
    /// Lease stops the component, not the server.
    pub async fn run<F: Future<Output = ()>>(
        self,
        context: Context,
        name: &'static str,
        identity: Option<String>,
        component: impl Fn(Context) -> F,
    ) -> Result<()> {
        let leading = Arc::new(AtomicBool::new(false));
        self.listen(&context, name, &leading).await?;

        let component = move |context| {
            let running = component(context);
            let leading = leading.clone();
            async move {
                leading.store(true, Ordering::Relaxed);
                running.await;
                leading.store(false, Ordering::Relaxed);
            }
        };
        match identity {
            Some(identity) => {
                run_while_leading_with(context.clone(), name, &identity, self.timing, self.gate, component)
                    .await
            }
            None => {
                let running = component(context.clone());
                running.await;
            }
        }

        context.tasks.close();
        context.tasks.wait().await;
        Ok(())
    }

    /// Opens the listener. An optional one that fails is retried in the background.
    async fn listen(&self, context: &Context, name: &'static str, leading: &Arc<AtomicBool>) -> Result<()> {
        let Some((serving, port)) = self.serving.clone() else { return Ok(()) };
        let error = match serving.start(port, context, name, leading.clone()).await {
            Err(error) if self.is_optional => format!("{error:#}"),
            outcome => return outcome,
        };

        tracing::warn!(component = name, error, "health checks and metrics are not served; retrying");
        let task_context = context.clone();
        let leading = leading.clone();
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(async move {
            let mut backoff = LISTEN_BACKOFF;
            backoff.wait().await;
            while serving.start(port, &task_context, name, leading.clone()).await.is_err() {
                backoff.wait().await;
            }
            tracing::info!(component = name, port, "serving health checks and metrics");
        }));
        Ok(())
    }
}
