//! A component's own server: health, metrics, and who may read them.

pub mod subject;
pub mod reviews;
pub mod health;
pub mod clients;

