//! `skiff bench`: makes load and measures, for `make bench`; a module for each kind of load. Every figure is printed on a line of
//! its own: its name, its value and its unit. Deliberately absent: what is promised, which `scripts/bench` judges.

mod api;
mod measure;
pub mod nodes;
pub mod requests;
pub mod services;
pub mod writes;
