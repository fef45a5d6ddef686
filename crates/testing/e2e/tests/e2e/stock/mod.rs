//! Skiff compared and mixed with the stock components.

pub mod adopted;
pub mod callers;
pub mod chains;
pub mod every_argument;
pub mod extensions;
pub mod forecasts;
pub mod from_k3s;
pub mod grpc_messages;
pub mod kubeadm;
pub mod kubelets;
pub mod mixed;
pub mod recorded;
pub mod service_network;
pub mod stock_flags;
pub mod upstream;
