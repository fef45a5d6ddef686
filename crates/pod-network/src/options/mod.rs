//! The value of `--pod-network`.

use clap::ValueEnum;

use crate::plan::Mode;

/// How pods reach pods on other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodNetwork {
    /// Wrapped in VXLAN
    Vxlan,
    /// By routes alone; nodes must be on one link
    Direct,
    /// By routes alone to nodes on the same link, by VXLAN to others
    Auto,
}

impl PodNetwork {
    /// The network's own word for it.
    pub fn mode(self) -> Mode {
        match self {
            Self::Vxlan => Mode::Vxlan,
            Self::Direct => Mode::Direct,
            Self::Auto => Mode::Auto,
        }
    }
}
