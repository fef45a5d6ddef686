//! The image garbage collection policy.

use std::time::Duration;

/// When images go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageSettings {
    /// `imageGCHighThresholdPercent`: from here on, in percent of the disk, images are removed.
    pub high: u8,
    /// `imageGCLowThresholdPercent`: until no more than this is used.
    pub low: u8,
    /// `imageMinimumGCAge`: for so long an image stays in any case.
    pub least_age: Duration,
    /// `imageMaximumGCAge`: one that was not used for so long goes in any case; zero for never.
    pub most_age: Duration,
    /// `--pod-infra-container-image`: the image of sandboxes, which stays; one named `pause` does in any case.
    pub sandbox: Option<String>,
}

impl Default for ImageSettings {
    fn default() -> Self {
        Self {
            high: 85,
            low: 80,
            least_age: Duration::from_secs(120),
            most_age: Duration::ZERO,
            sandbox: None,
        }
    }
}
