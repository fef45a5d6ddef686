//! Flags and configuration files of the kubelet, and their validation.

mod agent;
mod config_file;
mod credential_providers;
mod eviction;
mod flags;
mod images;
mod self_signed;
mod values;

pub use config_file::KubeletConfiguration;
pub use credential_providers::CredentialFlags;
pub use flags::{CloudNodeFlags, KubeletFlags};
pub use images::RegistryFlags;
pub use values::node_name;
