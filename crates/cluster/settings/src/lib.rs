//! The settings of `skiff server` and `skiff agent`: where they come from, and what is derived from them.

mod address_choice;
pub mod address_tracker;
pub mod addressing;
pub mod cluster;
pub mod command_line;
pub mod config_file;
mod interface;
pub mod packaged;
pub mod problems;
pub mod recorded;
pub mod registration;
pub mod serving;
pub mod supervised;
pub mod time_zone;
