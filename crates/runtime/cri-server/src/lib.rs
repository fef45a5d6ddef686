//! The built-in container runtime's CRI server.
