//! Forecasts on small clusters. The end-to-end tests compare others with what really happens.

mod effects;
mod fixture;
mod hostile;
mod next_pod;
mod precedents;
mod pull_requests;
mod rehearsal;
mod releases;
mod routes;
mod syncs;
mod unknowns;
