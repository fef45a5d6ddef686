//! The streaming protocols of `exec`, `attach` and `portforward`: SPDY and WebSocket framing, and the translation from a
//! client's WebSocket to a kubelet's SPDY connection.

mod error;
mod port_forward;
mod remote_command;
mod reset_filter;
pub mod spdy;
mod translation;
pub mod upgrade;
pub mod websocket;

pub use error::FrameError;
pub use remote_command::Streams;
pub use reset_filter::relay_hiding_resets;
pub use translation::{SPDY, SPDY_PROTOCOL, Translation};
pub use transport::stream::{Connection, Stream};
