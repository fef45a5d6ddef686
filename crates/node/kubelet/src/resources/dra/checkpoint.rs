//! The ResourceClaims that may be prepared on this node, one file each. A file is written before a driver is asked to prepare
//! its claim and removed after the claim is unprepared, so no crash leaves a claim permanently prepared.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use anyhow::{anyhow, bail};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use node_files::files;
use pod_rules::resource_claims;
use serde::{Deserialize, Serialize};

use super::messages::{Claim, Device};

/// One driver's part of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DriverState {
    pub skips_prepare: bool,
    pub skips_unprepare: bool,
    /// What `NodePrepareResources` returned.
    pub devices: Vec<Device>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClaimState {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Each allocated `driver/pool/device`, and whether the claim has it for itself.
    pub allocated: BTreeMap<String, bool>,
    pub drivers: BTreeMap<String, DriverState>,
    /// The UIDs of the pods that use it.
    pub pods: BTreeSet<String>,
    /// Its last pod has ended, and it has yet to be unprepared.
    pub is_released: bool,
    /// Every driver has returned its devices.
    pub has_devices: bool,
    /// The same, since the kubelet started. After a reboot the drivers have to prepare it again.
    #[serde(skip)]
    pub is_prepared: bool,
}

impl ClaimState {
    pub fn of(claim: &ResourceClaim) -> Self {
        let results = resource_claims::allocation(claim).map(resource_claims::results).unwrap_or_default();
        let mut allocated = BTreeMap::new();
        let mut drivers = BTreeMap::new();
        for result in results {
            let is_exclusive = result.admin_access != Some(true) && result.share_id.is_none();
            allocated.insert(format!("{}/{}/{}", result.driver, result.pool, result.device), is_exclusive);

            let driver_state = DriverState {
                skips_prepare: driver_skips(results, &result.driver, "NodePrepareResources"),
                skips_unprepare: driver_skips(results, &result.driver, "NodeUnprepareResources"),
                devices: Vec::new(),
            };
            drivers.insert(result.driver.clone(), driver_state);
        }

        Self {
            namespace: claim.metadata.namespace.clone().unwrap_or_default(),
            name: claim.metadata.name.clone().unwrap_or_default(),
            uid: claim.metadata.uid.clone().unwrap_or_default(),
            allocated,
            drivers,
            ..Self::default()
        }
    }

    pub fn key(&self) -> ClaimKey {
        ClaimKey::new(&self.namespace, &self.name)
    }

    pub fn to_grpc_claim(&self) -> Claim {
        Claim { namespace: self.namespace.clone(), uid: self.uid.clone(), name: self.name.clone() }
    }

    /// A device that both claims have for themselves.
    pub fn conflicting_device(&self, other: &Self) -> Option<&String> {
        let mut exclusive =
            self.allocated.iter().filter(|(_, is_exclusive)| **is_exclusive).map(|(device, _)| device);
        exclusive.find(|device| other.allocated.get(*device) == Some(&true))
    }
}

/// A call is made once for all of a driver's devices, so it is skipped only if each of them allows that.
fn driver_skips(results: &[DeviceRequestAllocationResult], driver: &str, operation: &str) -> bool {
    results.iter().filter(|result| result.driver == driver).all(|result| {
        result.skip_node_operations.iter().flatten().any(|skipped| skipped == operation || skipped == "*")
    })
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClaimKey {
    pub namespace: String,
    pub name: String,
}

impl ClaimKey {
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// The claims, in memory and on disk.
#[derive(Debug)]
pub(super) struct Checkpoint {
    directory: PathBuf,
    claims: BTreeMap<ClaimKey, ClaimState>,
    /// Why the files could not all be read. Which devices are in use is then unknown, and no further claim is prepared.
    damage: Option<String>,
}

impl Checkpoint {
    pub fn load(directory: PathBuf) -> Self {
        let mut checkpoint = Self { directory, claims: BTreeMap::new(), damage: None };
        let files = files::list(&checkpoint.directory).unwrap_or_else(|error| {
            checkpoint.damage = Some(format!("cannot read {}: {error}", checkpoint.directory.display()));
            Vec::new()
        });

        for file in &files {
            if file.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            match host::files::damage::read_json::<ClaimState>(file, None) {
                Ok(claim) => checkpoint.claims.extend(claim.map(|claim| (claim.key(), claim))),
                Err(error) => checkpoint.damage = Some(error.to_string()),
            }
        }

        if let Some(damage) = &checkpoint.damage {
            tracing::error!(damage, "the DRA checkpoint is damaged; no new ResourceClaim will be prepared");
        }
        checkpoint
    }

    pub fn get(&self, key: &ClaimKey) -> Option<&ClaimState> {
        self.claims.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = &ClaimState> {
        self.claims.values()
    }

    /// Adds a claim, unless one of its devices may still be prepared for another.
    pub fn add(&mut self, claim: &ClaimState) -> anyhow::Result<()> {
        if let Some(damage) = &self.damage {
            bail!("{damage}; repair or remove it and restart the kubelet");
        }
        if let Some(device) = self.claims.values().find_map(|other| claim.conflicting_device(other)) {
            bail!("device {device} is still prepared for another ResourceClaim");
        }
        self.save(claim)
    }

    pub fn save(&mut self, claim: &ClaimState) -> anyhow::Result<()> {
        let write = || {
            host::files::create_dir(&self.directory, 0o700)?;
            files::write_record(&self.file(claim), claim)
        };
        write().map_err(|error: io::Error| anyhow!("checkpoint ResourceClaim {}: {error}", claim.name))?;
        self.claims.insert(claim.key(), claim.clone());
        Ok(())
    }

    pub fn remove(&mut self, claim: &ClaimState) -> anyhow::Result<()> {
        let remove = || {
            files::remove_file(&self.file(claim))?;
            offload::fs::File::open(&self.directory)?.sync_all()
        };
        remove().map_err(|error: io::Error| anyhow!("checkpoint ResourceClaim {}: {error}", claim.name))?;
        self.claims.remove(&claim.key());
        Ok(())
    }

    fn file(&self, claim: &ClaimState) -> PathBuf {
        self.directory.join(format!("{}.json", claim.uid.replace('/', "_")))
    }
}
