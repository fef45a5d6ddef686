//! The file `cpu_manager_state`. It has upstream's format and checksum, so either kubelet continues the other's assignments.

use std::io::{self, Read};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::policy::{Assignments, StaticPolicy, all_exclusive_cpus};
use crate::rules::cpu_set::CpuSet;

pub(super) const FILE_NAME: &str = "cpu_manager_state";
const FORMAT: u32 = 1;
const MAX_BYTES: u64 = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("checkpoint is corrupted: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("checkpoint is corrupted")]
    Checksum,
    #[error("it was written by a newer release")]
    NewerFormat,
    #[error("configured policy {configured:?} differs from state checkpoint policy {stored:?}")]
    OtherPolicy { configured: &'static str, stored: String },
    #[error("current set of available CPUs \"{current}\" doesn't match with CPUs in state \"{stored}\"")]
    OtherCpus { current: CpuSet, stored: CpuSet },
    #[error("the reserved CPUs \"{0}\" are assigned to containers")]
    ReservedInUse(CpuSet),
    #[error("the CPUs \"{0}\" are assigned twice")]
    Overlap(CpuSet),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Checkpoint {
    policy_name: String,
    /// The shared pool.
    #[serde(default)]
    default_cpu_set: CpuSet,
    #[serde(default, skip_serializing_if = "Assignments::is_empty")]
    entries: Assignments,
    /// Zero is not verified, so that administrators can edit the file.
    #[serde(default)]
    checksum: u32,
    /// Upstream neither writes nor reads this.
    skiff_format: Option<u32>,
}

impl Checkpoint {
    pub fn new(policy: &StaticPolicy, assignments: &Assignments) -> Self {
        let mut checkpoint = Self {
            policy_name: "static".to_owned(),
            default_cpu_set: policy.shared_pool(assignments),
            entries: assignments.clone(),
            checksum: 0,
            skiff_format: Some(FORMAT),
        };
        checkpoint.checksum = checkpoint.computed_checksum();
        checkpoint
    }

    pub fn read(path: &Path) -> Result<Option<Self>, CheckpointError> {
        let file = match offload::fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };

        let mut text = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut text)?;
        Ok(Some(serde_json::from_slice(&text)?))
    }

    pub fn write(&self, path: &Path) -> io::Result<()> {
        host::files::write_atomic(path, &serde_json::to_vec(self)?, 0o600)
    }

    /// FNV-1a of the text that Go's spew library prints for upstream's struct.
    fn computed_checksum(&self) -> u32 {
        let mut pods = Vec::new();
        for (uid, containers) in &self.entries {
            let containers: Vec<_> = containers.iter().map(|(name, cpus)| format!("{name}:{cpus}")).collect();
            pods.push(format!("{uid}:map[{}]", containers.join(" ")));
        }

        let text = format!(
            "(*state.CPUManagerCheckpoint){{PolicyName:(string){} DefaultCPUSet:(string){} \
             Entries:(map[string]map[string]string)map[{}] Checksum:(checksum.Checksum)0}}",
            self.policy_name,
            self.default_cpu_set,
            pods.join(" ")
        );

        text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
    }

    /// Refuses the policy `none` after `static`, whose containers would keep their CPUs.
    ///
    /// Stored data: an earlier release started beside a checkpoint that upstream's kubelet had left, so only Skiff's own counts.
    pub fn check_for_none_policy(self) -> Result<(), CheckpointError> {
        match self.skiff_format {
            Some(_) => Err(CheckpointError::OtherPolicy { configured: "none", stored: self.policy_name }),
            None => Ok(()),
        }
    }

    /// The assignments, if they are possible with this policy on this machine.
    pub fn restore(self, policy: &StaticPolicy) -> Result<Assignments, CheckpointError> {
        if self.skiff_format.is_some_and(|format| format > FORMAT) {
            return Err(CheckpointError::NewerFormat);
        }
        match self.policy_name.as_str() {
            "static" => {}
            // That policy assigns nothing.
            "none" => return Ok(Assignments::new()),
            _ => return Err(CheckpointError::OtherPolicy { configured: "static", stored: self.policy_name }),
        }
        if self.checksum != 0 && self.checksum != self.computed_checksum() {
            return Err(CheckpointError::Checksum);
        }

        // Upstream writes the file once before it has looked at the CPUs.
        if self.default_cpu_set.is_empty() && self.entries.is_empty() {
            return Ok(self.entries);
        }

        let reserved_in_use = all_exclusive_cpus(&self.entries).intersection(&policy.reserved);
        if !reserved_in_use.is_empty() {
            return Err(CheckpointError::ReservedInUse(reserved_in_use));
        }

        let mut stored = self.default_cpu_set;
        for containers in self.entries.values() {
            // Within a pod, containers reuse the CPUs of init containers.
            let of_pod: CpuSet = containers.values().flat_map(CpuSet::iter).collect();
            if !of_pod.is_disjoint(&stored) {
                return Err(CheckpointError::Overlap(of_pod.intersection(&stored)));
            }
            stored = stored.union(&of_pod);
        }

        if stored != policy.usable() {
            return Err(CheckpointError::OtherCpus { current: policy.usable(), stored });
        }
        Ok(self.entries)
    }
}
