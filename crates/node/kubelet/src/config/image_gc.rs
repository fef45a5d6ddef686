//! The image garbage collection policy.

use std::time::Duration;

/// When images are garbage collected, and how many are reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageSettings {
    /// `imageGCHighThresholdPercent`: the disk usage at which collection starts.
    pub high: u8,
    /// `imageGCLowThresholdPercent`: the disk usage at which it stops.
    pub low: u8,
    /// `imageMinimumGCAge`: younger images are kept.
    pub minimum_age: Duration,
    /// `imageMaximumGCAge`: an image unused for this long is always removed; zero disables that.
    pub maximum_age: Duration,
    /// `--pod-infra-container-image`: the sandbox image, which is never removed. Nor is any image named `pause`.
    pub sandbox: Option<String>,
    /// `nodeStatusMaxImages`: the number of images in the node status; the largest are listed.
    pub max_in_status: usize,
}

impl Default for ImageSettings {
    fn default() -> Self {
        Self {
            high: 85,
            low: 80,
            minimum_age: Duration::from_secs(120),
            maximum_age: Duration::ZERO,
            sandbox: None,
            max_in_status: 50,
        }
    }
}
