//! The flags of notifications, and their validation.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::duration::parse_setting;
use clap::Args;

use crate::Config;
use crate::message::Format;
use crate::receiver::{Endpoint, Receiver};

const DEFAULT_DELAY: Duration = Duration::from_mins(2);
const MAX_NAME_BYTES: usize = 63;

/// A URL that is as good as a password. It is validated after parsing, since clap would print a value that it refuses.
#[derive(Clone)]
pub struct SecretUrl(String);

impl fmt::Debug for SecretUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("(hidden)")
    }
}

/// The notification flags of a server.
#[derive(Args, Clone, Debug, Default)]
pub struct NotifyFlags {
    /// Webhook that is told of each lasting problem, and of its end; a secret, so set it in config.yaml on every server
    #[arg(long, value_name = "URL", value_parser = keep_secret)]
    notify_url: Option<SecretUrl>,
    /// What the webhook expects; by default recognised from the URL, or else json
    #[arg(long, value_enum, value_name = "FORMAT")]
    notify_format: Option<Format>,
    /// For how long a problem must last to be sent, and be gone to be over; defaults to 2m
    #[arg(long, value_name = "DURATION", value_parser = parse_delay)]
    notify_after: Option<Duration>,
    /// Name of this cluster in messages; defaults to that of the server that sends them
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    notify_name: Option<String>,
    /// URL that is requested every minute while this server's store works, so that an outside service notices when it does not
    #[arg(long, value_name = "URL", value_parser = keep_secret)]
    heartbeat_url: Option<SecretUrl>,
}

fn keep_secret(text: &str) -> Result<SecretUrl, Infallible> {
    Ok(SecretUrl(text.to_owned()))
}

fn parse_delay(text: &str) -> Result<Duration> {
    let delay = parse_setting(text).map_err(anyhow::Error::msg)?;
    ensure!((Duration::from_secs(2)..=Duration::from_hours(1)).contains(&delay), "must be between 2s and 1h");
    Ok(delay)
}

fn parse_name(text: &str) -> Result<String> {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.contains(char::is_control);
    ensure!(is_valid, "must be one line of at most {MAX_NAME_BYTES} bytes");
    Ok(text.to_owned())
}

impl NotifyFlags {
    /// Validates the flags of the server with this name.
    pub fn config(&self, server: &str) -> Result<Config> {
        let endpoint = |url: &Option<SecretUrl>| url.as_ref().map(|url| Endpoint::new(&url.0)).transpose();
        let webhook = endpoint(&self.notify_url).context("--notify-url")?;
        let heartbeat = endpoint(&self.heartbeat_url).context("--heartbeat-url")?;

        // A rehearsal has these without the URL.
        if webhook.is_none()
            && (self.notify_format.is_some() || self.notify_name.is_some() || self.notify_after.is_some())
        {
            tracing::warn!("no notifications are sent: there are --notify-* flags, but no --notify-url");
        }

        Ok(Config {
            receiver: webhook.map(|endpoint| Arc::new(Receiver::new(endpoint, self.notify_format))),
            heartbeat: heartbeat.map(Arc::new),
            delay: self.notify_after.unwrap_or(DEFAULT_DELAY),
            cluster: self.notify_name.as_deref().unwrap_or(server).to_owned(),
            server: server.to_owned(),
        })
    }
}
