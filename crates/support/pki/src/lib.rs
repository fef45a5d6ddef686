//! The PKI of a cluster on disk: certificate authorities, leaf certificates, the service account key and kubeconfigs.
//!
//! TLS is configured from these by the servers and clients, not here.

pub mod access;
mod cluster;
mod error;
mod etcd;
mod files;
pub mod integrity;
mod issue;
pub mod jwt;
mod key_file;
mod kubeconfig;
pub mod rotation;
mod subject;
pub mod users;
mod validity;

pub use cluster::{Client, FRONT_PROXY, KUBELET_CLIENT, Names, Pki, write_public_ca};
pub use error::PkiError;
pub use etcd::EtcdPki;
pub use files::{write as write_private, write_if_changed};
pub use issue::{Credential, DEFAULT_LIFETIME, certificate_pem};
pub use key_file::{KeyFile, KeyFileError, Stage};
pub use validity::certificate_time;
