//! This machine's kubeconfig for a cluster: the admin kubeconfig, pointed at the switch's loopback port.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api_client::kubeconfig::Kubeconfig;
use host::notify::Watch;

use crate::layout::Layout;

/// The kubeconfig's credentials as files in the cluster's directory, for the context in the user's kubeconfig.
pub const CA_FILE: &str = "ca.crt";
/// Java's clients read neither the certificate nor the key from a file that has both.
pub const CERTIFICATE_FILE: &str = "admin.crt";
pub const KEY_FILE: &str = "admin.key";
/// Stored data: the contexts that 0.5 added refer to this file, which has both.
const PAIR_FILE: &str = "admin.pem";

/// The control plane always gets this long to write its files.
const MIN_STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Where this machine reaches the API server.
pub fn server_url(layout: &Layout) -> Result<String> {
    layout.api_port().map(url).context("cannot read the switch's port file")
}

fn url(port: u16) -> String {
    format!("https://127.0.0.1:{port}")
}

/// Waits for the server's admin kubeconfig, and writes this machine's copy.
pub async fn write(layout: &Layout, server: &str, timeout: Duration) -> Result<()> {
    let file = layout.data_dir(server).join(data_dir::layout::ADMIN_KUBECONFIG);
    wait_for_file(&file, timeout).await?;
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    write_credential_files(layout, &text)?;
    save(layout, &text, &server_url(layout)?)
}

fn save(layout: &Layout, text: &str, url: &str) -> Result<()> {
    let text = with_server_url(text, url).context("the admin kubeconfig has no server")?;
    let ours = layout.kubeconfig();
    host::files::write_atomic(&ours, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", ours.display()))
}

/// Points an existing kubeconfig at the switch's port, if that has changed.
pub fn set_port(layout: &Layout, port: u16) -> Result<()> {
    if layout.api_port() == Some(port) || !layout.kubeconfig().exists() {
        return Ok(());
    }
    save(layout, &read(layout)?, &url(port))
}

pub fn write_credential_files(layout: &Layout, admin_kubeconfig: &str) -> Result<()> {
    let config = Kubeconfig::parse(admin_kubeconfig, &layout.kubeconfig())?;
    let (certificate, key) = config.certificate()?;
    let authority = String::from_utf8(config.endpoint.authority)?;
    let (certificate, key) = (String::from_utf8(certificate)?, String::from_utf8(key)?);

    pki::write_if_changed(&layout.directory.join(CA_FILE), &authority)?;
    pki::write_if_changed(&layout.directory.join(KEY_FILE), &key)?;
    pki::write_if_changed(&layout.directory.join(CERTIFICATE_FILE), &certificate)?;

    let pair_file = layout.directory.join(PAIR_FILE);
    if pair_file.exists() {
        pki::write_if_changed(&pair_file, &(certificate + &key))?;
    }
    Ok(())
}

/// Waits for a file that the control plane writes when it starts.
pub async fn wait_for_file(file: &Path, timeout: Duration) -> Result<()> {
    let timeout = timeout.max(MIN_STARTUP_TIMEOUT);
    crate::layout::create_private_dir(file.parent().context("the path has no parent directory")?)?;
    match tokio::time::timeout(timeout, wait_until_exists(file)).await {
        Ok(seen) => seen,
        Err(_) => bail!("the control plane did not write {} within {timeout:?}", file.display()),
    }
}

pub async fn wait_until_exists(file: &Path) -> Result<()> {
    let directory = file.parent().context("the path has no parent directory")?;
    let failed = || format!("cannot watch {}", directory.display());
    let mut watch = Watch::new(directory).with_context(failed)?;
    while !file.exists() {
        watch.changed().await.with_context(failed)?;
    }
    Ok(())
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
