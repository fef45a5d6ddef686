//! Small text formats that several crates read or write.

pub mod image_name;
pub mod query;
pub mod shell;
pub mod terminal;
pub mod yaml_writer;
