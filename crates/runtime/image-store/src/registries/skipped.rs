//! Finds what k3s skips in a `registries.yaml` without a word, so that Skiff can skip it with a warning. Pure.

use serde_json::Value;

use super::{HUB_IN_CONFIGS, HUB_IN_MIRRORS, WILDCARD, is_encoded_login, line_of, matches_no_host};

const MAX_REPORTED: usize = 100;
const AUTH_FIELDS: [&str; 5] = ["username", "password", "auth", "identity_token", "identitytoken"];
const TLS_FIELDS: [&str; 4] = ["ca_file", "cert_file", "key_file", "insecure_skip_verify"];

/// A key without effect.
#[derive(Clone, Debug)]
pub struct Skipped {
    /// Its line, its path and the reason. It has no value of the file.
    pub message: String,
    /// Whether it may have been meant to send pulls to a mirror.
    pub may_be_mirror: bool,
}

struct Search<'a> {
    text: &'a str,
    found: Vec<Skipped>,
}

/// `document` is the parsed `text`. The keys of `configs` come last, so they cannot crowd out the others.
pub(super) fn find(text: &str, document: &Value, repeated_lines: &[usize]) -> Vec<Skipped> {
    let mut search = Search { text, found: Vec::new() };
    for line in repeated_lines.iter().take(MAX_REPORTED) {
        let message = format!("line {line}: it is repeated, and the later values replace the earlier ones");
        search.found.push(Skipped { message, may_be_mirror: true });
    }
    search.add_unknown(&[], document, &["mirrors", "configs"]);

    for (host, mirror) in search.hosts_of("mirrors", document) {
        search.add_unknown(&["mirrors", host], mirror, &["endpoint", "rewrite"]);
        if !is_set(&mirror["endpoint"]) && entries(&mirror["rewrite"]).next().is_some() {
            let reason = "it applies only to the mirrors in `endpoint`, and there are none";
            search.add(&["mirrors", host, "rewrite"], reason);
        }
    }
    search.add_other_hub_names("mirrors", HUB_IN_MIRRORS, "endpoint", document);

    for (host, config) in search.hosts_of("configs", document) {
        search.add_unknown(&["configs", host], config, &["auth", "tls"]);
        search.add_unknown(&["configs", host, "auth"], &config["auth"], &AUTH_FIELDS);
        search.add_unknown(&["configs", host, "tls"], &config["tls"], &TLS_FIELDS);
        if host == WILDCARD && entries(&config["auth"]).next().is_some() {
            search.add(&["configs", host, "auth"], "credentials need the name of each host that gets them");
        }

        search.add_half_pair(host, "auth", ["username", "password"], config);
        search.add_half_pair(host, "tls", ["cert_file", "key_file"], config);
        let encoded = &config["auth"]["auth"];
        if is_set(encoded) && !encoded.as_str().is_some_and(is_encoded_login) {
            search.add(&["configs", host, "auth", "auth"], "it is not USERNAME:PASSWORD in base64");
        }
    }
    for field in ["auth", "tls"] {
        search.add_other_hub_names("configs", HUB_IN_CONFIGS, field, document);
    }
    search.found
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => map.values().any(is_set),
        Value::Bool(_) | Value::Number(_) => true,
    }
}

fn entries(map: &Value) -> impl Iterator<Item = (&str, &Value)> {
    map.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value))
}

impl Search<'_> {
    /// The entries of a section whose keys are hosts. It reports the others.
    fn hosts_of<'v>(&mut self, section: &str, document: &'v Value) -> Vec<(&'v str, &'v Value)> {
        let mut hosts = Vec::new();
        for (key, entry) in entries(&document[section]) {
            if matches_no_host(key) {
                let reason = "it matches no registry; write HOST, HOST:PORT or \"*\", without a scheme, path or pattern";
                self.add(&[section, key], reason);
            } else {
                hosts.push((key, entry));
            }
        }
        hosts
    }

    /// Reports a field that differs from that under an earlier one of Docker Hub's `names`.
    fn add_other_hub_names(&mut self, section: &str, names: [&str; 3], field: &str, document: &Value) {
        let entries = names.map(|name| (name, &document[section][name][field]));
        let mut given = entries.into_iter().filter(|(_, value)| is_set(value));
        let Some((first, kept)) = given.next() else { return };
        for (name, _) in given.filter(|(_, value)| *value != kept) {
            self.add(&[section, name, field], &format!("{first} is the same registry, and its entry counts"));
        }
    }

    fn add_half_pair(&mut self, host: &str, section: &str, [one, other]: [&str; 2], config: &Value) {
        for (given, missing) in [(one, other), (other, one)] {
            if is_set(&config[section][given]) && !is_set(&config[section][missing]) {
                self.add(&["configs", host, section, given], &format!("it needs {missing}"));
            }
        }
    }

    fn add_unknown(&mut self, path: &[&str], map: &Value, known: &[&str]) {
        let reason = format!("unknown field; expected {}", known.join(", "));
        for (key, value) in entries(map).filter(|(key, _)| !known.contains(key)) {
            // Without a space after its colon, `{password:secret}` is a key that has no value.
            let may_be_secret = key.contains('@') || (value.is_null() && path.contains(&"configs"));
            self.add(&[path, &[if may_be_secret { "(hidden)" } else { key }]].concat(), &reason);
        }
    }

    fn add(&mut self, path: &[&str], reason: &str) {
        if self.found.len() == MAX_REPORTED {
            return;
        }

        let line = line_of(self.text, path);
        let message = format!("line {line}: {}: {reason}", path.join(".").escape_debug());
        self.found.push(Skipped { message, may_be_mirror: path[0] != "configs" });
    }
}
