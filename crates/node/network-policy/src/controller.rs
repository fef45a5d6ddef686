//! The control loop. Without policies it costs one watch and creates no table. Until the API server has been read, the
//! rules of the previous process stay as they are.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Object;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::Informer;
use api_client::problem::{Problem, ProblemReporter, REPEAT_INTERVAL};
use api_client::{Api, Context};
use host::network::nft::{Nft, NftProgram};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::ListParams;
use offload::PathExt;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use transport::retry::Backoff;

use crate::gate::{EnforcementStatus, StartGate};
use crate::kernel::{self, Error, PolicyTable};
use crate::plan::{self, Plan};
use crate::pod::PolicyPod;
use crate::policy::Policy;
use crate::script::{AddressOwners, TABLE};
use crate::self_test::SelfTestAccess;
use crate::sources::{self, PeerInformers};

/// Changes within this time are applied together.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const RETRY: Backoff = Backoff::from_millis(500, 5000);
/// How often the bridge sysctls are checked while there are rules, and permissions while policies are unknown.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const ACCESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The most characters of an error that are reported: `nft` repeats the rejected rules.
const ERROR_LIMIT: usize = 500;

/// A node does not enforce the policies as they are written. The warnings about one policy have the same reason.
pub const DEGRADED: Problem =
    Problem { reason: "NetworkPolicyDegraded", resolved_reason: "NetworkPolicyEnforced" };

/// The controller's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node whose pods are filtered.
    pub node_name: String,
    /// The bridge that the kubelet attaches pods to.
    pub bridge: &'static str,
    /// Normally [`crate::BRIDGE_SYSCTLS`].
    pub bridge_sysctls: PathBuf,
    /// The bridges that pods may be on.
    pub filtered_bridges: host::network::FilteredBridges,
    /// An empty file that exists while the cluster has policies. After a reboot it keeps containers from starting
    /// before the rules are back.
    pub marker: Option<PathBuf>,
}

/// Keeps one node's rules up to date.
pub struct Controller {
    context: Context,
    config: Config,
    table: PolicyTable,
    /// Reports changes to the table by other programs; open only while there is a table.
    monitor: Option<mpsc::Receiver<()>>,
    needs_repair: bool,
    needs_plan: bool,
    /// Whether the kernel has the marker for a kubelet in another process.
    is_forbidden: bool,
    plan: Option<(u64, Plan)>,
    peers: Option<PeerInformers>,
    changed: Arc<Notify>,
    status: watch::Sender<EnforcementStatus>,
    test_addresses: watch::Sender<Vec<IpAddr>>,
    recorder: Recorder,
    problem: ProblemReporter,
    /// The warnings of the previous pass, by the UID of their policy. They are not logged again.
    reported: BTreeSet<(Option<String>, String)>,
    /// When the events about policies were last repeated.
    repeated_at: Instant,
    /// The warnings of this pass, about a policy or else the node.
    warnings: Vec<(Option<ObjectReference>, String)>,
}

impl Controller {
    /// Adopts the rules that the kernel has.
    pub async fn new(context: Context, config: Config) -> Result<Self, Error> {
        let table = PolicyTable::adopt(NftProgram::new(context.tasks.clone())).await?;
        let had_policies = config.marker.as_ref().is_some_and(|marker| marker.is_present());
        let mut owners = table.owners.clone();
        if had_policies {
            owners.get_or_insert_with(AddressOwners::new);
        }

        let recorder = Recorder::new(&context, "network-policy", Some(config.node_name.clone()));
        Ok(Self {
            status: watch::Sender::new(EnforcementStatus { policy_revision: 0, owners, error: None }),
            problem: ProblemReporter::new(&context, recorder.clone(), &config.node_name, DEGRADED),
            recorder,
            needs_repair: table.owners.is_some(),
            needs_plan: true,
            is_forbidden: kernel::has_forbidden_marker().await?,
            context,
            config,
            table,
            monitor: None,
            plan: None,
            peers: None,
            changed: Arc::default(),
            test_addresses: watch::Sender::default(),
            reported: BTreeSet::new(),
            repeated_at: Instant::now(),
            warnings: Vec::new(),
        })
    }

    /// The gate for a kubelet in this process.
    pub fn gate(&self) -> StartGate {
        StartGate { controller: Some((self.context.client.clone(), self.status.subscribe())) }
    }

    /// The handle for a self-test in this process.
    pub fn self_test_access(&self) -> SelfTestAccess {
        SelfTestAccess { addresses: self.test_addresses.clone(), status: self.status.subscribe() }
    }

    /// Removes all rules and the marker file.
    pub async fn remove_rules(&mut self) -> Result<(), Error> {
        self.peers = None;
        self.plan = None;
        self.table.remove().await?;
        self.monitor = None;
        self.clear_forbidden().await?;
        self.set_marker(false)
    }

    /// Runs until shutdown, and leaves the rules in force. Failures are reported and retried.
    pub async fn run(mut self) {
        let policies: Informer<Policy> = sources::watch(&self.context, None, &self.changed, |_, _| false);
        let mut unreadable = policies.watch_unreadable();
        let mut test_addresses = self.test_addresses.subscribe();
        let mut backoff = RETRY;

        while !self.context.shutdown.is_cancelled() {
            let error: Option<String> = match self.reconcile(&policies).await {
                Ok(()) => None,
                Err(error) => Some(error.to_string().chars().take(ERROR_LIMIT).collect()),
            };
            if let Some(error) = &error {
                self.warn(format!("failed to apply NetworkPolicy rules; new pods do not start: {error}"));
            }
            self.report_warnings();

            let interval = if error.is_some() { backoff.next_delay() } else { CHECK_INTERVAL };
            let idle = error.is_none() && policies.has_synced() && self.peers.is_none();
            self.status.send_modify(|status| status.error = error);
            tokio::select! {
                () = self.context.shutdown.cancelled() => {}
                () = self.changed.notified() => {
                    self.needs_plan = true;
                    sleep(BATCH_INTERVAL).await;
                }
                Ok(()) = unreadable.changed() => self.needs_plan = true,
                Ok(()) = test_addresses.changed() => {}
                () = table_changed(&mut self.monitor, &mut backoff) => self.needs_repair = true,
                () = sleep(interval), if !idle => {}
            }
        }
    }

    async fn reconcile(&mut self, policies: &Informer<Policy>) -> Result<(), Error> {
        // A failed repair must not keep newer rules from being applied.
        let repaired = self.repair().await;
        if !policies.has_synced() {
            return self.check_access::<Policy>().await.and(repaired);
        }

        // In this order, the list is at least as new as the revision.
        let revision = policies.revision();
        let policies = self.effective_policies(policies);
        if policies.is_empty() {
            self.remove_rules().await?;
            self.publish(revision);
            return Ok(());
        }

        // Closes the gate for new pods as soon as there is a policy, before any rule is applied.
        self.status.send_modify(|status| {
            status.owners.get_or_insert_default();
        });
        // A full disk must not keep the rules from being applied.
        if let Err(error) = self.set_marker(true) {
            self.warn(format!("after a reboot, pods may start before their NetworkPolicy rules: {error}"));
        }
        self.start_monitor()?;

        let node = &self.config.node_name;
        let peers =
            self.peers.get_or_insert_with(|| PeerInformers::start(&self.context, node, &self.changed));
        if self.needs_plan
            && let Some(snapshot) = peers.snapshot(node, policies)
        {
            let plan = small_code::spawn_blocking(move || plan::plan(&snapshot)).await;
            self.plan = Some((revision, plan.map_err(Error::Plan)?));
            self.needs_plan = false;
        }
        if self.plan.is_none() {
            self.check_access::<PolicyPod>().await?;
        }

        self.apply().await.and(repaired)
    }

    /// An undecodable policy fails closed.
    fn effective_policies(&mut self, informer: &Informer<Policy>) -> Vec<Arc<Policy>> {
        let unreadable = informer.unreadable();
        let mut policies = informer.list();
        for key in unreadable {
            self.warn(format!(
                "NetworkPolicy {key} cannot be decoded and isolates all pods of its namespace"
            ));
            policies.push(Arc::new(Policy::deny_all(key.namespace, key.name)));
        }
        policies
    }

    async fn apply(&mut self) -> Result<(), Error> {
        let bridge_filtering =
            kernel::enable_bridge_filtering(&self.config.bridge_sysctls, self.config.filtered_bridges).await;
        if let Err(error) = &bridge_filtering {
            self.warn(format!(
                "br_netfilter is unavailable, so isolated pods are cut off from all other pods of this node: {error}"
            ));
        }

        let Some((revision, plan)) = &mut self.plan else { return Ok(()) };
        let revision = *revision;
        plan.test_addresses = self.test_addresses.borrow().clone();
        self.warnings
            .extend(plan.warnings.iter().map(|(policy, text)| (Some(reference(&**policy)), text.clone())));
        self.table.apply(plan, self.config.bridge, bridge_filtering.is_err()).await?;
        self.publish(revision);
        self.clear_forbidden().await
    }

    async fn repair(&mut self) -> Result<(), Error> {
        if self.needs_repair {
            self.start_monitor()?;
            self.table.repair().await?;
            self.needs_repair = false;
        }
        Ok(())
    }

    fn start_monitor(&mut self) -> Result<(), Error> {
        if self.monitor.is_none() {
            self.monitor = Some(self.table.nft.monitor(&[TABLE])?);
        }
        Ok(())
    }

    fn publish(&self, policy_revision: u64) {
        self.status.send_replace(EnforcementStatus {
            policy_revision,
            owners: self.table.owners.clone(),
            error: None,
        });
    }

    fn set_marker(&self, present: bool) -> Result<(), Error> {
        let Some(path) = &self.config.marker else { return Ok(()) };
        if path.is_present() == present {
            return Ok(());
        }

        let result = if present {
            host::files::write_atomic(path, b"", 0o600)
        } else {
            offload::fs::remove_file(path)
        };
        result.map_err(|error| Error::Marker(path.clone(), error))
    }

    /// Other distributions do not let nodes read policies. The informer logs all other failures.
    async fn check_access<K: Object<DynamicType = ()>>(&mut self) -> Result<(), Error> {
        let api = Api::<K>::all(self.context.client.clone());
        let one = ListParams::default().limit(1);
        let response = tokio::select! {
            response = timeout(ACCESS_TIMEOUT, api.list(&one)) => response,
            () = self.context.shutdown.cancelled() => return Ok(()),
        };

        if let Ok(Err(kube::Error::Api(status))) = response
            && status.code == 403
        {
            self.warn(format!(
                "NetworkPolicies cannot be enforced, so new pods do not start on this node. Allow it to list and watch \
                 networkpolicies, pods and namespaces, or pass --disable-network-policy: {}",
                status.message
            ));
            // Each time, since the firewall may have been flushed.
            kernel::set_forbidden_marker(&self.table.nft, true).await?;
            self.is_forbidden = true;
        }
        Ok(())
    }

    async fn clear_forbidden(&mut self) -> Result<(), Error> {
        if self.is_forbidden {
            kernel::set_forbidden_marker(&self.table.nft, false).await?;
            self.is_forbidden = false;
        }
        Ok(())
    }

    fn warn(&mut self, message: String) {
        self.warnings.push((None, message));
    }

    /// Events expire, so they are repeated for as long as their cause lasts.
    fn report_warnings(&mut self) {
        let is_repetition = self.repeated_at.elapsed() >= REPEAT_INTERVAL;
        if is_repetition {
            self.repeated_at = Instant::now();
        }

        let before = std::mem::take(&mut self.reported);
        let mut of_node = Vec::new();
        for (policy, message) in self.warnings.drain(..) {
            let key = (policy.as_ref().and_then(|policy| policy.uid.clone()), message.clone());
            let is_new = !before.contains(&key);
            if !self.reported.insert(key) {
                continue;
            }

            if is_new {
                let ObjectReference { namespace, name, .. } = policy.clone().unwrap_or_default();
                tracing::error!(namespace, policy = name, "{message}");
            }
            match policy {
                Some(policy) if is_new || is_repetition => {
                    self.recorder.event(&policy, EventType::Warning, DEGRADED.reason, message);
                }
                Some(_) => {}
                None => of_node.push(message),
            }
        }
        self.problem.set(if of_node.is_empty() { None } else { Some(of_node.join("; ")) });
    }
}

/// Returns when the table may have changed. A monitor that has failed is dropped, and the repair starts another.
async fn table_changed(monitor: &mut Option<mpsc::Receiver<()>>, backoff: &mut Backoff) {
    let Some(changes) = monitor else { return std::future::pending().await };
    if changes.recv().await.is_none() {
        backoff.wait().await;
        *monitor = None;
    }
}
