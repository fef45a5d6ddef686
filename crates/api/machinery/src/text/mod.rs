//! Small text formats that several crates read or write.

pub mod image_name;
pub mod shell;
pub mod terminal;
