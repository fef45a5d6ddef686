//! A cluster in a simulated cloud.

pub mod cloud;
pub mod cloud_disks;
