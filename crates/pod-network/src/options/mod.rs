//! The value of `--pod-network`.

use clap::ValueEnum;

use crate::plan::Mode;

/// The pod network backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodNetwork {
    /// VXLAN encapsulation
    Vxlan,
    /// Direct routes; all nodes must share a layer 2 network
    Direct,
    /// Direct routes to nodes on the same layer 2 network, VXLAN to others
    Auto,
}

impl PodNetwork {
    /// The mode that this value selects.
    pub fn mode(self) -> Mode {
        match self {
            Self::Vxlan => Mode::Vxlan,
            Self::Direct => Mode::Direct,
            Self::Auto => Mode::Auto,
        }
    }
}
