//! Which platforms a node can run, and which it prefers.

use std::fmt;

use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Platform {
    pub os: String,
    pub architecture: String,
    pub variant: Option<String>,
}

/// The node's architecture, by Go's name.
pub fn node_architecture() -> &'static str {
    host::system::architecture(std::env::consts::ARCH)
}

impl Platform {
    /// Images that hold only data may name no system.
    pub fn is_linux(&self) -> bool {
        self.os.is_empty() || self.os.eq_ignore_ascii_case("linux")
    }

    /// Lower is better; `None` if the node cannot run it. Like containerd, this assumes only an architecture's baseline,
    /// and falls back to its 32-bit predecessor.
    pub fn rank_on(&self, node_architecture: &str) -> Option<usize> {
        if !self.is_linux() {
            return None;
        }

        let name = self.normalized_architecture();
        let preferences: &[&str] = match node_architecture {
            "amd64" => &["amd64", "386"],
            "arm64" => &["arm64", "arm/8", "arm/7", "arm/6", "arm/5"],
            "arm" => &["arm/7", "arm/6", "arm/5"],
            _ => &[node_architecture],
        };
        preferences.iter().position(|preferred| *preferred == name)
    }

    fn normalized_architecture(&self) -> String {
        let variant = self.variant.as_deref().unwrap_or_default().trim_start_matches('v');
        match (self.architecture.to_ascii_lowercase().as_str(), variant) {
            ("amd64" | "x86_64" | "x86-64", "" | "1") => "amd64".to_owned(),
            ("arm64" | "aarch64", "" | "8" | "8.0") => "arm64".to_owned(),
            ("i386", _) => "386".to_owned(),
            ("arm", "") | ("armhf", _) => "arm/7".to_owned(),
            ("armel", _) => "arm/6".to_owned(),
            (architecture, "") => architecture.to_owned(),
            (architecture, variant) => format!("{architecture}/{variant}"),
        }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:.32}/{:.32}", self.os, self.architecture)?;
        if let Some(variant) = &self.variant {
            write!(formatter, "/{variant:.32}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_baseline_of_the_nodes_architecture_is_preferred() {
        for (node, os, architecture, variant, rank) in [
            ("amd64", "linux", "amd64", "v1", Some(0)),
            ("amd64", "linux", "amd64", "v3", None),
            ("amd64", "linux", "386", "", Some(1)),
            ("amd64", "windows", "amd64", "", None),
            ("arm64", "linux", "arm64", "v8", Some(0)),
            ("arm64", "linux", "arm", "", Some(2)),
            ("arm", "linux", "arm", "v6", Some(1)),
            ("arm", "linux", "arm64", "", None),
        ] {
            let platform =
                Platform { os: os.into(), architecture: architecture.into(), variant: Some(variant.into()) };
            assert_eq!(platform.rank_on(node), rank, "{platform} on {node}");
        }
    }
}
