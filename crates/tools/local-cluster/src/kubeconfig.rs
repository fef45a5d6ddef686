//! This machine's kubeconfig for a cluster: the admin kubeconfig, pointed at the switch's loopback port.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use host::notify::Watch;

use crate::layout::Layout;
use crate::switch;

/// How long to wait for the control plane to write its files.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Where this machine reaches the API server.
pub fn url(port: u16) -> String {
    format!("https://127.0.0.1:{port}")
}

/// Waits for the server's admin kubeconfig, and writes this machine's copy.
pub async fn write(layout: &Layout, server: &str) -> Result<()> {
    let file = layout.data_dir(server).join(data_dir::layout::ADMIN_KUBECONFIG);
    wait_for_file(&file).await?;
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let port = switch::port(layout).context("cannot read the switch's port file")?;
    let text =
        with_server_url(&text, &url(port)).with_context(|| format!("no server in {}", file.display()))?;
    let ours = layout.kubeconfig();
    host::files::write_atomic(&ours, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", ours.display()))
}

/// Waits for a file that the control plane writes when it starts.
pub async fn wait_for_file(file: &Path) -> Result<()> {
    let directory = file.parent().context("the path has no parent directory")?;
    crate::layout::create_private_dir(directory)?;
    let mut watch = Watch::new(directory).with_context(|| format!("cannot watch {}", directory.display()))?;
    let seen = async {
        while !file.exists() {
            watch.changed().await?;
        }
        Ok::<_, std::io::Error>(())
    };
    match tokio::time::timeout(STARTUP_TIMEOUT, seen).await {
        Ok(seen) => seen.with_context(|| format!("cannot watch {}", directory.display())),
        Err(_) => bail!("the control plane did not write {} within {STARTUP_TIMEOUT:?}", file.display()),
    }
}

pub fn read(layout: &Layout) -> Result<String> {
    let ours = layout.kubeconfig();
    std::fs::read_to_string(&ours).with_context(|| format!("cannot read {}", ours.display()))
}

/// The same kubeconfig with another server.
fn with_server_url(text: &str, url: &str) -> Option<String> {
    let begin = text.find("https://")?;
    let length = text[begin..].find(|letter: char| letter.is_whitespace() || letter == '"' || letter == '\'');
    let end = length.map_or(text.len(), |length| begin + length);
    Some(format!("{}{url}{}", &text[..begin], &text[end..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_server_url_changes() {
        let cases = [
            ("server: https://127.0.0.1:6443\nuser: a", Some("server: https://127.0.0.1:7\nuser: a")),
            ("{\"server\": \"https://[::1]:6443\"}", Some("{\"server\": \"https://127.0.0.1:7\"}")),
            ("server: https://x", Some("server: https://127.0.0.1:7")),
            ("nothing", None),
        ];
        for (text, expected) in cases {
            assert_eq!(with_server_url(text, &url(7)).as_deref(), expected, "{text}");
        }
    }
}
