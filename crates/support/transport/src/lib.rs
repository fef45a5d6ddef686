//! Byte-stream helpers shared by all servers and clients. Nothing here knows Kubernetes or HTTP.

pub mod accept;
pub mod cork;
pub mod fair;
pub mod relay;
pub mod reservation;
pub mod retry;
pub mod round_robin;
pub mod sever;
pub mod stream;
pub mod tcp;
pub mod tls;
