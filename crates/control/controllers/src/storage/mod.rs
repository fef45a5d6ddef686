//! The controllers that provision, bind, attach and protect volumes.

pub mod volume_protection;
pub mod persistent_volume;
pub mod local_path;
pub mod ephemeral_volume;
pub mod attach_detach;

