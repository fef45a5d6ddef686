//! Classes API fields, configuration fields and [flags] as honoured, warned about or refused. Pure.
//!
//! The tables `api.txt` and `config.txt` drive the API server's warnings, the checks of configuration files at start, and
//! `docs/reference/differences.md`. Tests fail if a schema has a field that the tables do not class.

pub mod api;
pub mod config;
pub mod flags;
pub mod spelling;
pub mod table;
mod walk;

pub use flags::gates;
