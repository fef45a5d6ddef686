//! The request path over a real store: text scenarios, in process and over TLS, and tests that need code.

mod allocation;
mod bad_inputs;
mod concurrency;
mod definitions;
mod etcd;
mod events;
mod faults;
mod fixture;
mod gate;
mod kubelets;
mod lists;
mod memory;
mod metrics;
mod quotas;
mod scenario;
mod secret_errors;
mod sections;
mod servers;
mod startup;
mod storable;
mod store_reads;
mod tls;
mod unreadable;
mod usage;
mod watches;
mod webhooks;
