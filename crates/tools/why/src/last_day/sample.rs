//! One measurement of a pod or a node.

use serde::Deserialize;

/// The usage in one minute.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(from = "(u32, u64, u32, u64)")]
pub struct Sample {
    /// The end of that minute.
    pub time: i64,
    /// In CPUs.
    pub cpu: f64,
    /// The working set, in bytes.
    pub memory: f64,
}

impl From<(u32, u64, u32, u64)> for Sample {
    fn from((time, _revision, millicores, kibibytes): (u32, u64, u32, u64)) -> Sample {
        Sample { time: time.into(), cpu: f64::from(millicores) / 1000.0, memory: kibibytes as f64 * 1024.0 }
    }
}
