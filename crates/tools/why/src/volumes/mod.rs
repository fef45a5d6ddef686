//! The rules for storage: PVCs that keep pods waiting, local-path volumes and their backups.
//!
//! They do not explain the pods that use a volume.

pub mod backup_state;
pub(crate) mod local_volumes;
pub(crate) mod missing_data;
pub(crate) mod pod_volumes;
