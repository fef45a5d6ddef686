//! The data directory of a server or an agent: its layout, its kinds of files, its lock, and the checks that run before a start writes to it.

pub mod admin_kubeconfig;
pub mod checks;
pub mod disks;
pub mod inspection;
pub mod kinds;
pub mod layout;
pub mod lock;
pub mod ownership;
