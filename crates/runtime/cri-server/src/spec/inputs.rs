//! What the spec of a container is built from.

use std::path::Path;

use cri::messages::Mount;
use image_store::manifest::ContainerDefaults;

use crate::node::Node;
use crate::records::{ContainerRecord, SandboxRecord};

pub struct Inputs<'a> {
    pub node: &'a Node,
    pub sandbox: &'a SandboxRecord,
    pub sandbox_directory: &'a Path,
    pub pause_pid: Option<i32>,
    pub target_pid: Option<i32>,
    pub container: &'a ContainerRecord,
    pub image: &'a ContainerDefaults,
    /// Already mounted.
    pub root: &'a Path,
    /// Those of the configuration and the image, all with a host path.
    pub mounts: &'a [Mount],
    pub app_armor_profile: Option<&'a str>,
}
