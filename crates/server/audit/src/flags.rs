//! Upstream's `--audit-*` flags, with its defaults, and their validation.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::decode::MAX_BYTES;
use api_machinery::duration::parse_setting;
use clap::{ArgAction, Args, Command};
use http_client::Webhook;
use offload::fs::File;

use crate::auditor::{AuditConfig, LogConfig, WebhookConfig};
use crate::backend::{MAX_BATCH_BYTES, Mode, QueueSettings, Throttle};
use crate::event::Format;
use crate::log_file::LogSettings;
use crate::policy::{API_VERSION, Policy, Stage};

/// In the blocking modes, the events of concurrent requests are delivered together, up to this many.
const BLOCKING_BATCH_EVENTS: usize = 400;

/// The `--audit-*` flags.
#[derive(Args, Clone, Debug)]
pub struct AuditFlags {
    /// Audit policy file; without it nothing is audited
    #[arg(long)]
    audit_policy_file: Option<PathBuf>,
    #[command(flatten)]
    log: AuditLogFlags,
    #[command(flatten)]
    webhook: AuditWebhookFlags,
}

#[derive(Args, Clone, Debug, PartialEq)]
struct AuditLogFlags {
    /// File for the audit log; - is standard output
    #[arg(long)]
    audit_log_path: Option<PathBuf>,
    /// Format of the audit log
    #[arg(long, value_enum, default_value = "json")]
    audit_log_format: Format,
    /// Size in MiB at which the audit log is rotated; 0 disables rotation
    #[arg(long, default_value = "100")]
    audit_log_maxsize: u32,
    /// Number of rotated audit logs to keep; 0 for no limit
    #[arg(long, default_value = "100")]
    audit_log_maxbackup: usize,
    /// Days for which rotated audit logs are kept; 0 for no limit
    #[arg(long, default_value = "366")]
    audit_log_maxage: u32,
    /// Compress rotated audit logs with gzip
    #[arg(long)]
    audit_log_compress: bool,
    /// Whether requests wait for the audit log, and with blocking-strict fail if it cannot take their first event
    #[arg(long, value_enum, default_value = "blocking")]
    audit_log_mode: Mode,
    /// Events that the audit log buffers in batch mode; further ones are dropped
    #[arg(long, default_value = "10000")]
    audit_log_batch_buffer_size: u32,
    /// Maximum number of events in a batch for the audit log
    #[arg(long, default_value = "1")]
    audit_log_batch_max_size: u32,
    /// How long a batch for the audit log waits for further events
    #[arg(long, default_value = "0s", value_parser = parse_setting)]
    audit_log_batch_max_wait: Duration,
    /// Limit the rate of batches for the audit log
    #[arg(long, default_value = "false", num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    audit_log_batch_throttle_enable: bool,
    /// Average number of batches per second for the audit log
    #[arg(long, default_value = "0")]
    audit_log_batch_throttle_qps: f64,
    /// Batches for the audit log that may exceed that rate at once
    #[arg(long, default_value = "0")]
    audit_log_batch_throttle_burst: u32,
    /// Truncate large events and split large batches for the audit log
    #[arg(long)]
    audit_log_truncate_enabled: bool,
    /// Maximum bytes of a batch for the audit log, if truncation is enabled; batches are also split at 4 MiB
    #[arg(long, default_value = "10485760")]
    audit_log_truncate_max_batch_size: usize,
    /// Bytes above which an event for the audit log loses its objects, and is dropped if it is still larger
    #[arg(long, default_value = "102400")]
    audit_log_truncate_max_event_size: usize,
    /// API version of the events for the audit log
    #[arg(long, default_value = API_VERSION, value_parser = [API_VERSION])]
    audit_log_version: String,
}

#[derive(Args, Clone, Debug, PartialEq)]
struct AuditWebhookFlags {
    /// Kubeconfig of the audit webhook
    #[arg(long)]
    audit_webhook_config_file: Option<PathBuf>,
    /// Delay before the first retry of a failed request to the audit webhook
    #[arg(long, alias = "audit-webhook-batch-initial-backoff", default_value = "10s", value_parser = parse_setting)]
    audit_webhook_initial_backoff: Duration,
    /// Whether requests wait for the audit webhook, and with blocking-strict fail if it cannot take their first event
    #[arg(long, value_enum, default_value = "batch")]
    audit_webhook_mode: Mode,
    /// Events that the audit webhook buffers in batch mode; further ones are dropped
    #[arg(long, default_value = "10000")]
    audit_webhook_batch_buffer_size: u32,
    /// Maximum number of events in a batch for the audit webhook
    #[arg(long, default_value = "400")]
    audit_webhook_batch_max_size: u32,
    /// How long a batch for the audit webhook waits for further events
    #[arg(long, default_value = "30s", value_parser = parse_setting)]
    audit_webhook_batch_max_wait: Duration,
    /// Limit the rate of batches for the audit webhook
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    audit_webhook_batch_throttle_enable: bool,
    /// Average number of batches per second for the audit webhook
    #[arg(long, default_value = "10")]
    audit_webhook_batch_throttle_qps: f64,
    /// Batches for the audit webhook that may exceed that rate at once
    #[arg(long, default_value = "15")]
    audit_webhook_batch_throttle_burst: u32,
    /// Truncate large events and split large batches for the audit webhook
    #[arg(long)]
    audit_webhook_truncate_enabled: bool,
    /// Maximum bytes of a batch for the audit webhook, if truncation is enabled; batches are also split at 4 MiB
    #[arg(long, default_value = "10485760")]
    audit_webhook_truncate_max_batch_size: usize,
    /// Bytes above which an event for the audit webhook loses its objects, and is dropped if it is still larger
    #[arg(long, default_value = "102400")]
    audit_webhook_truncate_max_event_size: usize,
    /// API version of the events for the audit webhook
    #[arg(long, default_value = API_VERSION, value_parser = [API_VERSION])]
    audit_webhook_version: String,
}

impl AuditFlags {
    /// Refuses half a configuration. Reads no file.
    pub fn check_is_complete(&self) -> Result<()> {
        let has_log = self.log.audit_log_path.is_some();
        let has_webhook = self.webhook.audit_webhook_config_file.is_some();
        ensure!(has_log || is_default(&self.log), "the --audit-log-* flags require --audit-log-path");
        ensure!(
            has_webhook || is_default(&self.webhook),
            "the --audit-webhook-* flags require --audit-webhook-config-file"
        );

        match (self.audit_policy_file.is_some(), has_log || has_webhook) {
            (false, true) => bail!(
                "nothing would be audited: --audit-log-path and --audit-webhook-config-file require --audit-policy-file"
            ),
            (true, false) => bail!(
                "nothing would be audited: --audit-policy-file requires --audit-log-path or --audit-webhook-config-file"
            ),
            _ => Ok(()),
        }
    }

    /// The file to which events are appended, unless that is standard output.
    pub fn log_file(&self) -> Option<&Path> {
        self.log.audit_log_path.as_deref().filter(|path| *path != Path::new("-"))
    }

    /// Validates the flags and reads their files. `None` if nothing is audited. It writes nothing.
    pub fn config(&self) -> Result<Option<AuditConfig>> {
        let policy = match &self.audit_policy_file {
            Some(path) => {
                Some(read_policy(path).with_context(|| format!("--audit-policy-file: {}", path.display()))?)
            }
            None => None,
        };
        let log = self.log.settings()?;
        let webhook = self.webhook.settings()?;
        self.check_is_complete()?;
        let Some(policy) = policy else { return Ok(None) };

        for key in &policy.skipped_keys {
            tracing::warn!("--audit-policy-file: {key:?} is ignored: unknown field");
        }
        let is_strict = log.as_ref().is_some_and(|log| log.queue.mode == Mode::BlockingStrict)
            || webhook.as_ref().is_some_and(|webhook| webhook.queue.mode == Mode::BlockingStrict);
        if is_strict && policy.omit_stages.contains(&Stage::RequestReceived) {
            tracing::warn!(
                "the audit mode blocking-strict rejects no request: the policy omits the stage RequestReceived"
            );
        }
        Ok(Some(AuditConfig { policy: Arc::new(policy), log, webhook }))
    }
}

fn read_policy(path: &Path) -> Result<Policy> {
    let mut bytes = Vec::new();
    // The parser rejects a file that exceeds its limit.
    File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Policy::parse(&bytes)
}

/// Whether no flag differs from its default.
fn is_default<T: Args + PartialEq>(flags: &T) -> bool {
    let matches = T::augment_args(Command::new("defaults")).try_get_matches_from(["defaults"]);
    matches.and_then(|matches| T::from_arg_matches(&matches)).is_ok_and(|defaults| defaults == *flags)
}

impl AuditLogFlags {
    fn settings(&self) -> Result<Option<LogConfig>> {
        let Some(path) = self.audit_log_path.clone() else { return Ok(None) };

        let log = LogSettings {
            path,
            max_bytes: u64::from(self.audit_log_maxsize) << 20,
            max_backups: self.audit_log_maxbackup,
            max_age_days: self.audit_log_maxage,
            compress: self.audit_log_compress,
        };

        let queue = QueueFlags {
            mode: self.audit_log_mode,
            buffer_size: self.audit_log_batch_buffer_size,
            max_size: self.audit_log_batch_max_size,
            max_wait: self.audit_log_batch_max_wait,
            throttle: self.audit_log_batch_throttle_enable.then_some(Throttle {
                qps: self.audit_log_batch_throttle_qps,
                burst: self.audit_log_batch_throttle_burst,
            }),
            truncate: self.audit_log_truncate_enabled.then_some(SizeLimits {
                max_event_bytes: self.audit_log_truncate_max_event_size,
                max_batch_bytes: self.audit_log_truncate_max_batch_size,
            }),
        };
        let mut queue = queue.settings("--audit-log", self.audit_log_format)?;

        if (1..MAX_BATCH_BYTES as u64).contains(&log.max_bytes) {
            // A batch goes into one file, with a newline for each event.
            queue.max_batch_bytes = queue.max_batch_bytes.min(log.max_bytes as usize / 2);
        }
        Ok(Some(LogConfig { queue, log }))
    }
}

impl AuditWebhookFlags {
    fn settings(&self) -> Result<Option<WebhookConfig>> {
        let Some(path) = &self.audit_webhook_config_file else { return Ok(None) };

        let queue = QueueFlags {
            mode: self.audit_webhook_mode,
            buffer_size: self.audit_webhook_batch_buffer_size,
            max_size: self.audit_webhook_batch_max_size,
            max_wait: self.audit_webhook_batch_max_wait,
            throttle: self.audit_webhook_batch_throttle_enable.then_some(Throttle {
                qps: self.audit_webhook_batch_throttle_qps,
                burst: self.audit_webhook_batch_throttle_burst,
            }),
            truncate: self.audit_webhook_truncate_enabled.then_some(SizeLimits {
                max_event_bytes: self.audit_webhook_truncate_max_event_size,
                max_batch_bytes: self.audit_webhook_truncate_max_batch_size,
            }),
        };
        let queue = queue.settings("--audit-webhook", Format::Json)?;

        let webhook = Webhook::from_kubeconfig(path).context("--audit-webhook-config-file")?;
        Ok(Some(WebhookConfig {
            queue,
            webhook: Arc::new(webhook),
            initial_backoff: self.audit_webhook_initial_backoff,
        }))
    }
}

/// The flags that both backends have.
struct QueueFlags {
    mode: Mode,
    buffer_size: u32,
    max_size: u32,
    max_wait: Duration,
    throttle: Option<Throttle>,
    truncate: Option<SizeLimits>,
}

#[derive(Clone, Copy)]
struct SizeLimits {
    max_event_bytes: usize,
    max_batch_bytes: usize,
}

impl QueueFlags {
    fn settings(&self, prefix: &str, format: Format) -> Result<QueueSettings> {
        let unlimited = SizeLimits { max_event_bytes: usize::MAX, max_batch_bytes: usize::MAX };
        let SizeLimits { max_event_bytes, max_batch_bytes } = self.truncate.unwrap_or(unlimited);
        ensure!(max_event_bytes > 0, "{prefix}-truncate-max-event-size must be a positive number");
        ensure!(
            max_batch_bytes >= max_event_bytes,
            "{prefix}-truncate-max-batch-size must not be less than {prefix}-truncate-max-event-size"
        );

        let blocking = QueueSettings {
            mode: self.mode,
            format,
            buffer_size: usize::MAX,
            max_batch_events: BLOCKING_BATCH_EVENTS,
            max_batch_bytes: max_batch_bytes.min(MAX_BATCH_BYTES),
            max_wait: Duration::ZERO,
            throttle: None,
            max_event_bytes,
        };
        if self.mode != Mode::Batch {
            return Ok(blocking);
        }

        ensure!(self.buffer_size > 0, "{prefix}-batch-buffer-size must be a positive number");
        ensure!(self.max_size > 0, "{prefix}-batch-max-size must be a positive number");
        if let Some(Throttle { qps, burst }) = self.throttle {
            ensure!(qps > 0.0 && qps.is_finite(), "{prefix}-batch-throttle-qps must be a positive number");
            ensure!(burst > 0, "{prefix}-batch-throttle-burst must be a positive number");
        }

        Ok(QueueSettings {
            buffer_size: self.buffer_size as usize,
            max_batch_events: self.max_size as usize,
            max_wait: self.max_wait,
            throttle: self.throttle,
            ..blocking
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    fn config(flags: &str) -> Result<Option<AuditConfig>> {
        let command = AuditFlags::augment_args(Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split(' ').map(|flag| format!("--audit-{flag}")))?;
        AuditFlags::from_arg_matches(&matches)?.config()
    }

    #[test]
    fn half_a_configuration_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let policy = directory.path().join("policy.yaml");
        std::fs::write(&policy, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}")
            .expect("written");
        let policy = format!("policy-file={}", policy.display());
        assert!(config(&format!("{policy} log-path=-")).expect("complete").is_some());

        for (flags, expected) in [
            ("log-path=-", "require --audit-policy-file"),
            (policy.as_str(), "requires --audit-log-path or"),
            ("log-maxage=30", "require --audit-log-path"),
            ("webhook-mode=blocking", "require --audit-webhook-config-file"),
        ] {
            let error = format!("{:#}", config(flags).expect_err(flags));
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }

    #[test]
    fn invalid_values_are_refused_by_name() {
        for (flags, expected) in [
            ("policy-file=/dev/zero", "--audit-policy-file: /dev/zero"),
            ("webhook-config-file=/dev/null", "--audit-webhook-config-file: /dev/null"),
            ("log-mode=strict", "blocking-strict"),
            ("log-version=audit.k8s.io/v1beta1", "--audit-log-version"),
            ("log-maxage=-1", "--audit-log-maxage"),
            ("log-mode=batch log-batch-max-size=0", "--audit-log-batch-max-size must be"),
            ("log-mode=batch log-batch-throttle-enable", "--audit-log-batch-throttle-qps must be"),
            ("log-truncate-enabled log-truncate-max-batch-size=5", "must not be less"),
        ] {
            let error = format!("{:#}", config(&format!("log-path=- {flags}")).expect_err(flags));
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
