//! The settings of the managed etcd that `--etcd-arg` and `--etcd-expose-metrics` change. Pure.
//!
//! etcd ignores unknown keys in its configuration file, so only those that it is known to read are accepted.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Map, Value, json};

/// As in k3s.
pub const METRICS_PORT: u16 = 2381;

/// k3s's timing, in milliseconds. With etcd's own, an fsync of a second or two causes an election.
const HEARTBEAT_INTERVAL: u64 = 500;
const ELECTION_TIMEOUT: u64 = 5000;
const MAX_ELECTION_TIMEOUT: u64 = 50_000;
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// The most that etcd recommends.
const LARGEST_QUOTA_BYTES: u64 = 8 << 30;

#[derive(Clone, Copy)]
enum Kind {
    AtLeast(i64),
    Boolean,
    Duration,
    NumberOrDuration,
    ListenUrls,
    CipherSuites,
    OneOf(&'static [&'static str]),
}

/// Addresses, certificates, membership and the log's format are Skiff's to set.
const SETTINGS: &[(&str, Kind)] = &[
    ("auto-compaction-mode", Kind::OneOf(&["periodic", "revision"])),
    ("auto-compaction-retention", Kind::NumberOrDuration),
    ("backend-batch-interval", Kind::Duration),
    ("backend-batch-limit", Kind::AtLeast(0)),
    ("cipher-suites", Kind::CipherSuites),
    ("election-timeout", Kind::AtLeast(0)),
    ("experimental-compaction-batch-limit", Kind::AtLeast(0)),
    ("experimental-corrupt-check-time", Kind::Duration),
    ("experimental-initial-corrupt-check", Kind::Boolean),
    ("grpc-keepalive-interval", Kind::Duration),
    ("grpc-keepalive-timeout", Kind::Duration),
    ("heartbeat-interval", Kind::AtLeast(0)),
    ("initial-election-tick-advance", Kind::Boolean),
    ("listen-metrics-urls", Kind::ListenUrls),
    // Only a warning tells that a member was removed.
    ("log-level", Kind::OneOf(&["debug", "info", "warn"])),
    // The API server relies on etcd's defaults for this and for max-txn-ops.
    ("max-request-bytes", Kind::AtLeast(1536 << 10)),
    ("max-snapshots", Kind::AtLeast(0)),
    ("max-txn-ops", Kind::AtLeast(128)),
    ("max-wals", Kind::AtLeast(0)),
    ("metrics", Kind::OneOf(&["basic", "extensive"])),
    ("quota-backend-bytes", Kind::AtLeast(0)),
    ("snapshot-count", Kind::AtLeast(0)),
];

impl Kind {
    fn parse(self, text: &str) -> Result<Value> {
        Ok(match self {
            Kind::AtLeast(least) => {
                let number: i64 = text.parse().ok().context("must be a whole number without a unit")?;
                ensure!(number >= least, "must be at least {least}");
                number.into()
            }
            Kind::Boolean => {
                api_machinery::go_text::parse_bool(text).context("must be true or false")?.into()
            }
            Kind::Duration => {
                let duration = api_machinery::duration::parse_setting(text).map_err(anyhow::Error::msg)?;
                u64::try_from(duration.as_nanos())?.into()
            }
            Kind::NumberOrDuration => {
                Kind::AtLeast(0).parse(text).or_else(|_| Kind::Duration.parse(text))?;
                text.into()
            }
            Kind::ListenUrls => {
                ensure!(text.split(',').all(is_listen_url), "must be URLs such as http://0.0.0.0:2381");
                text.into()
            }
            Kind::CipherSuites => {
                // Skiff is etcd's client, so it must implement one of them.
                let names: Vec<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
                transport::tls::TlsOptions::new("", &names)?;
                names.into()
            }
            Kind::OneOf(values) if !values.contains(&text) => bail!("must be one of {}", values.join(", ")),
            Kind::OneOf(_) => text.into(),
        })
    }
}

fn is_listen_url(url: &str) -> bool {
    let address = url.strip_prefix("http://").or(url.strip_prefix("https://"));
    address.is_some_and(|address| address.replace("localhost", "127.0.0.1").parse::<SocketAddr>().is_ok())
}

#[derive(Clone, Debug, Default)]
pub struct Tuning {
    given: Map<String, Value>,
    pub exposes_metrics: bool,
}

impl Tuning {
    pub fn parse(arguments: &[String], exposes_metrics: bool) -> Result<Tuning> {
        let mut given = Map::new();
        for argument in arguments {
            let argument = argument.trim_start_matches('-');
            let (name, text) = argument.split_once('=').unwrap_or((argument, "true"));
            let Some((_, kind)) = SETTINGS.iter().find(|(known, _)| *known == name) else {
                let known: Vec<&str> = SETTINGS.iter().map(|(known, _)| *known).collect();
                bail!("{name:?} cannot be set for the managed etcd, which takes {}", known.join(", "));
            };
            given.insert(name.to_owned(), kind.parse(text).with_context(|| name.to_owned())?);
        }

        // etcd checks this too, but only after the running member was stopped for the change.
        let tuning = Tuning { given, exposes_metrics };
        let heartbeat = tuning.number("heartbeat-interval").unwrap_or(HEARTBEAT_INTERVAL);
        let election = tuning.number("election-timeout").unwrap_or(ELECTION_TIMEOUT);
        ensure!(
            heartbeat > 0 && (heartbeat.saturating_mul(5)..=MAX_ELECTION_TIMEOUT).contains(&election),
            "election-timeout ({election}) must be at least 5 times a positive heartbeat-interval ({heartbeat}), and at most {MAX_ELECTION_TIMEOUT}"
        );
        ensure!(
            !exposes_metrics || !tuning.given.contains_key("listen-metrics-urls"),
            "listen-metrics-urls cannot be combined with --etcd-expose-metrics"
        );
        Ok(tuning)
    }

    /// For commands that run a member without the server's flags, which may have raised the quota.
    pub fn for_maintenance() -> Tuning {
        let mut tuning = Tuning::default();
        tuning.given.insert("quota-backend-bytes".to_owned(), LARGEST_QUOTA_BYTES.into());
        tuning
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.given.get(name)?.as_u64()
    }

    pub fn quota_bytes(&self) -> u64 {
        self.number("quota-backend-bytes").filter(|bytes| *bytes > 0).unwrap_or(DEFAULT_QUOTA_BYTES)
    }

    /// Completes the configuration of the member at `address`.
    pub fn apply(&self, config: &mut Value, address: IpAddr) {
        config["heartbeat-interval"] = json!(HEARTBEAT_INTERVAL);
        config["election-timeout"] = json!(ELECTION_TIMEOUT);
        // The default of the flag, which etcd 3.4 lacks for its file.
        config["auto-compaction-mode"] = json!("periodic");

        if self.exposes_metrics {
            let hosts = [Ipv4Addr::LOCALHOST.into(), address];
            let mut urls =
                Vec::from(hosts.map(|host| format!("http://{}", SocketAddr::new(host, METRICS_PORT))));
            urls.dedup();
            config["listen-metrics-urls"] = json!(urls.join(","));
        }

        for (name, value) in &self.given {
            config[name] = value.clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_get_the_types_of_etcds_file() {
        let arguments = [
            "--election-timeout=9000",
            "backend-batch-interval=1s",
            "auto-compaction-retention=1",
            "experimental-initial-corrupt-check",
        ];
        let mut config = json!({});
        Tuning::parse(&arguments.map(String::from), true)
            .unwrap()
            .apply(&mut config, "fd00::1".parse().unwrap());

        let expected = json!({
            "heartbeat-interval": 500, "election-timeout": 9000, "backend-batch-interval": 1_000_000_000,
            "auto-compaction-retention": "1", "experimental-initial-corrupt-check": true,
            "auto-compaction-mode": "periodic",
            "listen-metrics-urls": "http://127.0.0.1:2381,http://[fd00::1]:2381",
        });
        assert_eq!(config, expected);
    }

    #[test]
    fn what_etcd_would_ignore_or_die_of_is_refused() {
        for (argument, expected) in [
            ("data-dir=/tmp", "cannot be set"),
            ("quota-backend-bytes=8Gi", "quota-backend-bytes: must be a whole number"),
            ("election-timeout=1000", "at least 5 times"),
            ("listen-metrics-urls=x", "must be URLs"),
            ("cipher-suites=x", "cipher-suites: "),
            ("auto-compaction-retention=x", "auto-compaction-retention: "),
            ("max-txn-ops=0", "at least 128"),
            ("log-level=loud", "must be one of"),
        ] {
            let error = Tuning::parse(&[argument.to_owned()], false).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }
}
