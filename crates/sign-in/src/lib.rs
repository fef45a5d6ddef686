//! The authenticators and authorizers that flags and configuration files add to the built-in ones.
