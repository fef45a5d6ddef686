//! Tests against mock API servers, most on paused time.

mod api;
mod connections;
mod controller;
mod decode;
mod health;
mod informer;
mod lease;
mod names;
mod partial_pod;
