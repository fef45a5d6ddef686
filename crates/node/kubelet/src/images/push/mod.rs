//! A node's side of `skiff images push`.
//!
//! `receiver` serves the requests of `protocol`. It keeps layers in `uploads` until they are complete, and `node_images` then
//! gives them to the runtime. The kubelet's only part is `cleanup`, so a server's own process can receive for its node.

pub(crate) mod cleanup;
mod node_images;
pub mod protocol;
mod receiver;
mod uploads;

pub use image_store::Error as SourceError;
pub use image_store::parts::{SourceArchive, SourceImage, SourceImages};

pub use self::receiver::ImageReceiver;
