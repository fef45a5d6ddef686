//! Node declared features (KEP-5328): a kubelet lists its newer features in `status.declaredFeatures`, so that the
//! control plane does not ask an older one for something that it would ignore.

/// Restart rules with the action `RestartAllContainers`.
pub const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";
/// Resizing `spec.resources`.
pub const POD_LEVEL_RESIZE: &str = "InPlacePodLevelResourcesVerticalScaling";
/// Resizing init containers that are not sidecars.
pub const INIT_CONTAINER_RESIZE: &str = "InPlacePodVerticalScalingInitContainers";

/// What Skiff's kubelet declares. The API requires the list to be sorted.
pub const OF_KUBELET: [&str; 3] = [POD_LEVEL_RESIZE, INIT_CONTAINER_RESIZE, RESTART_ALL_CONTAINERS];
