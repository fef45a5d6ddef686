//! The streaming protocols of `exec`, `attach` and `portforward`: SPDY and WebSocket framing, and the translation from a
//! client's WebSocket to a kubelet's SPDY connection.

mod connection;
mod port_forward;
mod remote_command;
pub mod spdy;
mod translation;
pub mod upgrade;
pub mod websocket;

pub use connection::{Connection, FrameError, Stream};
pub use remote_command::Streams;
pub use translation::Translation;
