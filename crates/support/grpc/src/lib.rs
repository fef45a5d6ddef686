//! A gRPC client and server over unix sockets, for the runtime and plugins of a node.
//!
//! There are no messages here, no code generation and no retries. The caller decides what a failed call means.

mod authority;
mod codec;
mod connection;
mod error;
mod server;

pub use authority::Frames;
pub use connection::{Connection, Streaming};
pub use error::Error;
pub use server::{Service, serve};
pub use tonic::Status;
