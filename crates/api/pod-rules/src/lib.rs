//! Rules about pods and nodes that several components share. They are pure functions over typed objects, or over JSON
//! where the API server needs them too (`amounts`, `quota`).
//!
//! Nothing here uses the API, a cache or a clock. A rule that only one component needs belongs to that component.

pub mod affinity;
pub mod amounts;
pub mod attachments;
pub mod declared_features;
pub mod deleted_volumes;
pub mod device_taints;
pub mod eviction;
pub mod helm;
pub mod host_ports;
pub mod labels;
pub mod local_path;
pub mod node_problems;
pub mod node_services;
pub mod node_status;
pub mod partial;
pub mod path_pattern;
pub mod ports;
pub mod qos;
pub mod quota;
pub mod resource_claims;
pub mod resources;
pub mod size_enforcement;
pub mod source_ranges;
pub mod status;
pub mod taints;
pub mod view;
pub mod volume_data;
pub mod volume_record;
pub mod volume_status;
pub mod volume_usage;
pub mod volumes;
