//! A control plane in memory, with a hollow node for each working node of the copy.

mod control_plane;
mod no_disk;
mod observer;
mod outages;

pub use control_plane::{ControlPlane, STOP_TIME};
pub use observer::Observer;
pub use outages::Outages;
