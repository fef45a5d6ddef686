//! A component's own server: health, metrics, and who may read them.

pub mod clients;
pub mod health;
pub mod reviews;
pub mod subject;
