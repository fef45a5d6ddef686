//! Checks that the runtime injects CDI devices. One that does not would start the container without them and without an error.

use anyhow::bail;
use serde_json::Value;

use crate::shared::runtime::Runtime;

/// The first containerd that reads the `CDI_devices` field of the CRI.
const FIRST_CONTAINERD: [u32; 3] = [1, 7, 2];

/// Fails if the runtime is known to ignore CDI devices.
pub(crate) async fn check_runtime(runtime: &dyn Runtime) -> anyhow::Result<()> {
    let version = runtime.version().await?;
    if version.runtime_name != "containerd" {
        return Ok(());
    }

    let status = runtime.status(true).await?;
    check_containerd(&version.runtime_version, status.info.get("config").map(String::as_str))
}

fn check_containerd(version: &str, config: Option<&str>) -> anyhow::Result<()> {
    let parts = version.trim_start_matches('v').split(|character: char| !character.is_ascii_digit());
    let numbers: Vec<u32> = parts.map_while(|part| part.parse().ok()).take(3).collect();
    if numbers.len() == 3 && numbers.as_slice() < FIRST_CONTAINERD.as_slice() {
        bail!("containerd {version} does not support CDI devices; 1.7.2 or later is required");
    }

    let config = config.and_then(|config| serde_json::from_str::<Value>(config).ok());
    if config.is_some_and(|config| config["enableCDI"] == false) {
        bail!("CDI devices need enable_cdi = true in containerd's configuration");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_containerd_that_would_ignore_cdi_devices_is_refused() {
        let cases = [
            ("1.6.20~ds1", "{}", false),
            ("v1.7.1", r#"{"enableCDI": true}"#, false),
            ("v1.7.24", r#"{"enableCDI": false}"#, false),
            ("v1.7.24", r#"{"enableCDI": true}"#, true),
            ("2.1.9+unknown", "{}", true),
        ];
        for (version, config, accepted) in cases {
            assert_eq!(check_containerd(version, Some(config)).is_ok(), accepted, "{version} {config}");
        }
    }
}
