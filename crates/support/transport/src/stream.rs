//! A byte stream of any kind, so that the code on top of it is compiled once and not for each kind.

use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// A connection over any transport.
pub type Stream = Box<dyn Connection>;
