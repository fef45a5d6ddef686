//! The controllers that provision, bind, attach and protect volumes.
//!
//! They know `framework`, and no controller of another part.

pub mod attach_detach;
pub mod ephemeral_volume;
pub mod local_path;
pub mod persistent_volume;
pub mod volume_protection;
