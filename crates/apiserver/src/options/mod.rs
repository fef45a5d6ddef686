//! Command-line flags and configuration file.
