//! Why frames cannot be read from a byte stream.

/// A failure to read frames.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection broke.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The peer violated the protocol.
    #[error("{0}")]
    Broken(&'static str),
}
