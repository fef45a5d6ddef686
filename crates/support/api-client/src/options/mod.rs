//! Flags and configuration that components share, with upstream's names and defaults.

mod base;
mod config_file;
mod embedded;
mod leader_election;
mod log_filter;
mod port_range;
mod secure_serving;
mod values;

pub use base::BaseContext;
pub use config_file::{ClientConnection, ConfigFile, Logging};
pub use embedded::{Embedded, parse_args};
pub use leader_election::{LeaderElection, run_as_leader};
pub use log_filter::{
    LOG_FORMAT_VARIABLE, LOG_LEVEL_VARIABLE, LogFormat, extend_log_filter, log_format, log_level,
    log_variables, on_log_directives, record_log_level, set_log_format,
};
pub use port_range::parse_port_range;
pub use secure_serving::SecureServing;
pub use values::{optional_duration, parse_interval, read, read_text, read_yaml, refuse_url_credentials};
