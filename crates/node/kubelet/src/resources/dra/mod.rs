//! Dynamic Resource Allocation on the node: has drivers prepare a pod's ResourceClaims before its sandbox is created, gives
//! containers their CDI devices, and has the claims unprepared when their last pod has stopped.

pub(crate) mod cdi;
mod checkpoint;
mod health;
pub mod messages;
pub(crate) mod plugins;
mod slices;
mod status;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_client::{Api, Context};
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use offload::IoMutex;
use offload::keyed_lock::KeyedLock;
use pod_rules::resource_claims::{self, ClaimReference, covers_request};
use pod_rules::status::is_terminal;
use pod_rules::view::PodView;
use small_code::SpawnBoxed;
use tokio::time::timeout;

use self::checkpoint::{Checkpoint, ClaimKey, ClaimState};
use self::messages::{CdiDevice, ClaimResource, Device, DynamicResource};
use self::plugins::Plugins;
use crate::config::Config;
use crate::rules::pod::{name, namespace, uid};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often claims without pods are tried again after `NodeUnprepareResources` failed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct DraManager {
    context: Context,
    node: String,
    pods_dir: PathBuf,
    pub plugins: Plugins,
    checkpoint: IoMutex<Checkpoint>,
    /// Held while a claim is prepared or unprepared.
    locks: KeyedLock<ClaimKey>,
}

impl DraManager {
    /// Restores the claims of the previous kubelet.
    pub fn new(context: Context, config: &Config) -> Arc<Self> {
        Arc::new(Self {
            context,
            node: config.node_name.clone(),
            pods_dir: config.paths().pods_dir(),
            plugins: Plugins::default(),
            checkpoint: IoMutex::new(Checkpoint::load(config.paths().agent_dir().join("resource-claims"))),
            locks: KeyedLock::default(),
        })
    }

    /// Starts cleaning up after drivers and pods that are gone.
    pub fn start(self: &Arc<Self>) {
        let manager = self.clone();
        let shutdown = self.context.shutdown.clone();
        self.context.tasks.spawn_boxed(shutdown.run_until_cancelled_owned(async move {
            let wipe =
                slices::wipe_abandoned(manager.context.client.clone(), &manager.node, &manager.plugins);
            tokio::join!(wipe, manager.retry_released_claims());
        }));
    }

    fn claim_state(&self, key: &ClaimKey) -> Option<ClaimState> {
        self.checkpoint.lock().get(key).cloned()
    }

    fn claim_keys(&self, include: impl Fn(&ClaimState) -> bool) -> Vec<ClaimKey> {
        self.checkpoint.lock().iter().filter(|claim| include(claim)).map(ClaimState::key).collect()
    }

    /// Prepares all of the pod's claims, whether or not a container uses them.
    pub async fn prepare(&self, pod: &Pod) -> anyhow::Result<()> {
        for reference in resource_claims::references(pod).collect::<Vec<_>>() {
            if reference == ClaimReference::Pending {
                bail!("pod \"{}/{}\": ResourceClaim not created yet", namespace(pod), name(pod));
            }
            let Some(claim) = reference.name() else { continue };
            let key = ClaimKey::new(namespace(pod), claim);
            let _lock = self.locks.lock(key.clone()).await;

            // A pod that has been admitted to a claim does not need the API server again.
            let mut state = match self.claim_state(&key) {
                Some(state) if state.pods.contains(uid(pod)) && !state.is_released => state,
                _ => self.add_pod(pod, &self.fetch_reserved_claim(pod, reference, claim).await?).await?,
            };
            if state.is_prepared {
                continue;
            }

            let message = state.to_grpc_claim();
            for (driver, driver_state) in &mut state.drivers {
                if !driver_state.skips_prepare {
                    driver_state.devices = self.plugins.prepare(driver, &message).await?;
                }
            }

            state.has_devices = true;
            state.is_prepared = true;
            self.checkpoint.lock().save(&state)?;
        }
        Ok(())
    }

    /// Reads a claim and checks that the pod may use it.
    async fn fetch_reserved_claim(
        &self,
        pod: &Pod,
        reference: ClaimReference<'_>,
        claim: &str,
    ) -> anyhow::Result<ResourceClaim> {
        let api = Api::<ResourceClaim>::namespaced(self.context.client.clone(), namespace(pod));
        let object = match timeout(REQUEST_TIMEOUT, api.get(claim)).await {
            Ok(Ok(object)) => object,
            Ok(Err(kube::Error::Api(status))) => {
                bail!("fetch ResourceClaim {claim}: {}", status.message);
            }
            Ok(Err(error)) => bail!("fetch ResourceClaim {claim}: {error}"),
            Err(_) => {
                bail!("fetch ResourceClaim {claim}: no response within {REQUEST_TIMEOUT:?}");
            }
        };

        reference.check_owner(pod, &object).map_err(anyhow::Error::msg)?;
        if !resource_claims::is_reserved_for(&object, pod) || resource_claims::allocation(&object).is_none() {
            let claim_uid = object.metadata.uid.unwrap_or_default();
            bail!(
                "pod {} ({}) is not allowed to use ResourceClaim {claim} ({claim_uid})",
                name(pod),
                uid(pod)
            );
        }
        Ok(object)
    }

    /// Records that the pod uses the claim. The caller holds the claim's lock.
    async fn add_pod(&self, pod: &Pod, claim: &ResourceClaim) -> anyhow::Result<ClaimState> {
        // After a restart, the kubelet finds the pods that were deleted meanwhile by their directories.
        let directory = self.pods_dir.join(uid(pod));
        host::files::create_dir(&directory, 0o750)
            .map_err(|error| anyhow!("{}: {error}", directory.display()))?;

        let mut new = ClaimState::of(claim);
        match self.claim_state(&new.key()) {
            Some(old) if old.uid != new.uid => {
                bail!(
                    "old ResourceClaim with same name {} and different UID {} still exists (previous pod force-deleted?!)",
                    old.name,
                    old.uid
                );
            }
            Some(old) if old.is_released => self.unprepare_claim(old).await?,
            Some(old) if old.allocated != new.allocated => {
                bail!("ResourceClaim {} is still prepared with its previous allocation", old.name);
            }
            Some(mut old) => {
                old.pods.insert(uid(pod).to_owned());
                self.checkpoint.lock().save(&old)?;
                return Ok(old);
            }
            None => {}
        }

        // A recorded claim must be unprepared before its pod can be deleted, so it is not recorded while a driver is missing.
        for (driver, _) in new.drivers.iter().filter(|(_, driver_state)| !driver_state.skips_prepare) {
            self.plugins.require(driver)?;
        }

        new.pods.insert(uid(pod).to_owned());
        self.checkpoint.lock().add(&new)?;
        Ok(new)
    }

    /// Unprepares the claims of a pod that has stopped, unless other pods use them.
    pub async fn unprepare(&self, pod_uid: &str) -> anyhow::Result<()> {
        let mut result = Ok(());
        for key in self.claim_keys(|claim| claim.pods.contains(pod_uid)) {
            let _lock = self.locks.lock(key.clone()).await;
            let Some(mut state) = self.claim_state(&key).filter(|state| state.pods.contains(pod_uid)) else {
                continue;
            };

            if state.pods.len() > 1 {
                state.pods.remove(pod_uid);
                result = result.and(self.checkpoint.lock().save(&state));
            } else {
                result = result.and(self.unprepare_claim(state).await);
            }
        }
        result
    }

    /// The caller holds the claim's lock.
    async fn unprepare_claim(&self, mut state: ClaimState) -> anyhow::Result<()> {
        if !state.is_released {
            state.is_released = true;
            self.checkpoint.lock().save(&state)?;
        }

        let mut result = Ok(());
        for (driver, _) in state.drivers.iter().filter(|(_, driver_state)| !driver_state.skips_unprepare) {
            result = result.and(self.plugins.unprepare(driver, &state.to_grpc_claim()).await);
        }
        result?;

        self.checkpoint.lock().remove(&state)
    }

    /// Retries released claims. A pod that disappeared while the kubelet was down has no worker that would.
    async fn retry_released_claims(&self) {
        let mut registrations = self.plugins.registrations();
        loop {
            for key in self.claim_keys(|claim| claim.is_released) {
                let _lock = self.locks.lock(key.clone()).await;
                if let Some(state) = self.claim_state(&key).filter(|state| state.is_released)
                    && let Err(error) = self.unprepare_claim(state).await
                {
                    tracing::warn!(
                        error = error.to_string(),
                        namespace = key.namespace,
                        claim = key.name,
                        "failed to unprepare ResourceClaim"
                    );
                }
            }

            if let Ok(Err(_)) = timeout(SWEEP_INTERVAL, registrations.changed()).await {
                return;
            }
        }
    }

    /// Keeps the pod's phase until its claims are unprepared. A terminal phase has them deallocated and given to other pods.
    pub fn delay_terminal_phase(&self, pod: &Pod, status: &mut PodStatus) {
        let becomes_terminal =
            matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) && !is_terminal(pod);
        if becomes_terminal && self.checkpoint.lock().iter().any(|claim| claim.pods.contains(uid(pod))) {
            let old = pod.status.clone().unwrap_or_default();
            status.phase = old.phase;
            status.reason = old.reason;
            status.message = old.message;
        }
    }

    /// The claims that a container uses, with the devices of the requests that it names. Fails if one of them is not
    /// prepared for this pod.
    pub fn resources(&self, pod: &Pod, container: &Container) -> anyhow::Result<Vec<DynamicResource>> {
        let mut resources = Vec::new();
        for ClaimUse { name, reference, requests } in list_claim_uses(pod, container) {
            if requests.is_empty() || reference == ClaimReference::NotNeeded {
                continue;
            }

            let key = reference.name().map(|claim| ClaimKey::new(namespace(pod), claim));
            let state = match key.and_then(|key| self.claim_state(&key)) {
                Some(state) if state.has_devices && !state.is_released && state.pods.contains(uid(pod)) => {
                    state
                }
                _ => bail!("the ResourceClaim for {name:?} is not prepared"),
            };

            let mut claim_resources = Vec::new();
            for (driver, driver_state) in state.drivers {
                let devices =
                    driver_state.devices.into_iter().filter(|device| serves_any_request(device, &requests));
                claim_resources.extend(devices.map(|device| ClaimResource {
                    cdi_devices: device.cdi_device_ids.into_iter().map(|name| CdiDevice { name }).collect(),
                    driver_name: driver.clone(),
                    pool_name: device.pool_name,
                    device_name: device.device_name,
                }));
            }
            resources.push(DynamicResource {
                claim_name: state.name,
                claim_namespace: state.namespace,
                claim_resources,
            });
        }
        Ok(resources)
    }

    pub async fn cdi_devices(&self, pod: &Pod, container: &Container) -> anyhow::Result<Vec<String>> {
        // The sandbox may be from a release that did not prepare claims.
        if self.resources(pod, container).is_err() {
            self.prepare(pod).await?;
        }

        let devices = self.resources(pod, container)?.into_iter().flat_map(|claim| claim.claim_resources);
        let mut names = Vec::new();
        for CdiDevice { name } in devices.flat_map(|device| device.cdi_devices) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        Ok(names)
    }
}

/// One of a pod's claims, and those of its requests that a container gets.
struct ClaimUse<'a> {
    /// What the pod's spec calls it.
    name: &'a str,
    reference: ClaimReference<'a>,
    requests: Vec<&'a str>,
}

fn list_claim_uses<'a>(pod: &'a Pod, container: &'a Container) -> Vec<ClaimUse<'a>> {
    let named =
        container.resources.as_ref().and_then(|resources| resources.claims.as_deref()).unwrap_or_default();
    let mut uses = Vec::new();
    for entry in resource_claims::entries(pod) {
        let of_entry = named.iter().filter(|claim| claim.name == entry.name);
        let requests = of_entry.map(|claim| claim.request.as_deref().unwrap_or_default()).collect();
        uses.push(ClaimUse { name: &entry.name, reference: ClaimReference::of(pod, entry), requests });
    }

    if let Some(claim) = pod.extended_resource_claim() {
        let mappings =
            claim.request_mappings.iter().filter(|mapping| mapping.container_name == container.name);
        uses.push(ClaimUse {
            name: "extended resources",
            reference: ClaimReference::Generated(&claim.resource_claim_name),
            requests: mappings.map(|mapping| mapping.request_name.as_str()).collect(),
        });
    }
    uses
}

/// An empty request name stands for all requests, and a device without request names belongs to all.
fn serves_any_request(device: &Device, requests: &[&str]) -> bool {
    let is_for = |request: &&str| {
        request.is_empty() || device.request_names.iter().any(|name| covers_request(request, name))
    };
    device.request_names.is_empty() || requests.iter().any(is_for)
}
