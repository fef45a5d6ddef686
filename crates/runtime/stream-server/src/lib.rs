//! The CRI streaming server. `Exec`, `Attach` and `PortForward` return a URL of it, to which the kubelet relays the client's
//! SPDY or WebSocket connection.
//!
//! From the top: `server` accepts connections, `tokens` holds the pending sessions and `handshake` negotiates a protocol.
//! `command` and `port_forward` run a session against a [`Backend`]. They see only the numbered streams of `connection`,
//! which `spdy` and `websocket` carry.

mod backend;
mod command;
mod connection;
mod handshake;
pub mod headers;
mod port_forward;
mod server;
mod spdy;
mod tokens;
mod websocket;

pub use backend::{Backend, Input, Output, Streams};
pub use server::Server;
pub use tokens::{Error, Session};
pub use websocket::ChannelDecoder;
