//! Leader election of standalone components. An instance that loses its Lease exits, since another may already lead. At
//! shutdown it releases the Lease, so that another takes over at once.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::duration::parse_setting;
use clap::{ArgAction, Args};

use crate::Context;
use crate::lease::{Candidate, Timing};

/// The leader election flags.
#[derive(Args, Clone, Debug)]
pub struct LeaderElection {
    /// Acquire a Lease before starting, so that several instances can run
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub leader_elect: bool,
    /// How long other candidates wait after the last renewal before taking over
    #[arg(long, default_value = "15s", value_parser = parse_setting)]
    pub leader_elect_lease_duration: Duration,
    /// How long the leader tries to renew the Lease before it exits
    #[arg(long, default_value = "10s", value_parser = parse_setting)]
    pub leader_elect_renew_deadline: Duration,
    /// Interval between attempts to acquire or renew the Lease
    #[arg(long, default_value = "2s", value_parser = parse_setting)]
    pub leader_elect_retry_period: Duration,
    /// Name of the Lease; defaults to the component's name
    #[arg(long)]
    pub leader_elect_resource_name: Option<String>,
    /// Namespace of the Lease
    #[arg(long, default_value = "kube-system")]
    pub leader_elect_resource_namespace: String,
    /// Type of the lock object
    #[arg(long, default_value = "leases", value_parser = ["leases"])]
    pub leader_elect_resource_lock: String,
}

impl LeaderElection {
    pub(super) fn timing(&self) -> Result<Timing> {
        let timing = Timing {
            duration: self.leader_elect_lease_duration,
            renew_deadline: self.leader_elect_renew_deadline,
            retry: self.leader_elect_retry_period,
        };
        timing.validate().context("leader election")
    }

    /// The candidate for the Lease, which is called `name` unless a flag overrides it.
    fn candidate(&self, context: &Context, name: &str, identity: String) -> Result<Candidate> {
        let timing = self.timing()?;
        let lease = self.leader_elect_resource_name.as_deref().unwrap_or(name);
        let namespace = &self.leader_elect_resource_namespace;
        Ok(Candidate::new(context.clone(), namespace, lease, identity).timing(timing))
    }
}

/// Runs a component as the leader, and releases the Lease once the component has drained. Fails if leadership is lost.
pub async fn run_as_leader<F: Future<Output = ()>>(
    flags: &LeaderElection,
    context: &Context,
    name: &str,
    identity: String,
    component: impl FnOnce(Context) -> F,
) -> Result<()> {
    if !flags.leader_elect {
        component(context.clone()).await;
    } else if let Some(leadership) = flags.candidate(context, name, identity)?.lead().await {
        tokio::select! {
            () = leadership.run(context, component) => {}
            // Does not wait for work in progress.
            () = leadership.lost() => {}
        }
        if !context.shutdown.is_cancelled() {
            bail!("leaderelection lost");
        }
        leadership.release().await;
    }

    context.tasks.close();
    context.tasks.wait().await;
    Ok(())
}
