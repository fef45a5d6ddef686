//! Authenticates bootstrap tokens (`ID.SECRET`), which joining nodes use until they have a certificate. Each is defined
//! by a Secret in `kube-system` with its usages, groups and expiry.

use anyhow::{anyhow, bail};
use api_machinery::meta;
use api_machinery::status::ApiError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;
use small_code::StableSort;

use super::{AUTHENTICATED, Authenticator, constant_time_eq};
use crate::auth::guesses::Source;
use crate::types::{Lookup, UserInfo};

const BOOTSTRAPPERS: &str = "system:bootstrappers";
const TYPE: &str = "bootstrap.kubernetes.io/token";

/// The two parts of a token; `None` if it is no bootstrap token.
pub fn parse(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let is_valid =
        id.len() == 6 && secret.len() == 16 && id.bytes().chain(secret.bytes()).all(is_lower_alphanumeric);
    is_valid.then_some((id, secret))
}

fn is_lower_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_digit() || byte.is_ascii_lowercase()
}

/// What became of a token.
pub enum Verdict {
    Accepted(UserInfo),
    /// The reason is logged, not returned.
    Rejected,
    /// It was not verified, because its source has sent too many wrong ones.
    OverLimit(ApiError),
}

pub async fn authenticate(
    authenticator: &Authenticator,
    id: &str,
    secret: &str,
    source: Source,
) -> Result<Verdict, ApiError> {
    let name = format!("bootstrap-token-{id}");
    let stored = authenticator.lookup.get("", "secrets", "kube-system", &name).await?;
    let verify = || {
        let checked = match &stored {
            Some(stored) => validate_secret(stored, id, secret, authenticator.clock.now()),
            None => Err(anyhow!("there is no such token")),
        };
        if let Err(error) = &checked {
            tracing::info!(token = id, reason = error.to_string(), ?source, "rejected a bootstrap token");
        }
        checked.ok()
    };

    // All unknown IDs count as one, so that a single address cannot fill the table.
    let target = if stored.is_some() { id } else { "" };
    Ok(match authenticator.guesses.attempt(source, target, verify) {
        Ok(Some(user)) => Verdict::Accepted(user),
        Ok(None) => Verdict::Rejected,
        Err(error) => Verdict::OverLimit(error),
    })
}

fn validate_secret(stored: &Value, id: &str, secret: &str, now: Timestamp) -> anyhow::Result<UserInfo> {
    if meta::deletion_timestamp(stored).is_some() {
        bail!("the token is being deleted");
    }
    if stored["type"] != TYPE {
        bail!("the Secret is not a bootstrap token");
    }

    if !constant_time_eq(data_entry(stored, "token-secret").as_bytes(), secret.as_bytes())
        || data_entry(stored, "token-id") != id
    {
        bail!("the token secret does not match");
    }
    let expiration = data_entry(stored, "expiration");
    if !expiration.is_empty() && api_machinery::clock::parse(&expiration).is_none_or(|end| end <= now) {
        bail!("the token has expired");
    }
    if data_entry(stored, "usage-bootstrap-authentication") != "true" {
        bail!("the token is not enabled for authentication");
    }

    let mut groups = vec![BOOTSTRAPPERS.to_owned()];
    let extra = data_entry(stored, "auth-extra-groups");
    for group in extra.split(',').map(str::trim).filter(|group| !group.is_empty()) {
        if !is_bootstrap_group(group) {
            bail!("{group:?} is not a group for bootstrap tokens");
        }
        groups.push(group.to_owned());
    }
    groups.stable_sort();
    groups.dedup();
    groups.push(AUTHENTICATED.to_owned());

    Ok(UserInfo { name: format!("system:bootstrap:{id}"), groups, ..UserInfo::default() })
}

/// The IDs of the tokens with which a node can join now.
pub async fn usable_token_ids(lookup: &dyn Lookup, now: Timestamp) -> Result<Vec<String>, ApiError> {
    let mut ids = Vec::new();
    // An unreadable Secret authenticates nobody.
    for stored in lookup.scan("", "secrets", Some("kube-system"), TYPE).await?.flatten() {
        let id = meta::name(&stored).strip_prefix("bootstrap-token-").unwrap_or_default();
        let secret = data_entry(&stored, "token-secret");
        if parse(&format!("{id}.{secret}")).is_some() && validate_secret(&stored, id, &secret, now).is_ok() {
            ids.push(id.to_owned());
        }
    }
    Ok(ids)
}

/// Empty if the entry is missing or is not text.
fn data_entry(secret: &Value, key: &str) -> String {
    let bytes = STANDARD.decode(secret["data"][key].as_str().unwrap_or_default()).unwrap_or_default();
    String::from_utf8(bytes).unwrap_or_default()
}

/// The required prefix keeps the author of a Secret from joining arbitrary groups.
fn is_bootstrap_group(group: &str) -> bool {
    let Some(name) = group.strip_prefix("system:bootstrappers:") else { return false };
    name.len() <= 256
        && name.bytes().all(|byte| is_lower_alphanumeric(byte) || byte == b':' || byte == b'-')
        && name.bytes().last().is_some_and(is_lower_alphanumeric)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn token_format() {
        for (token, good) in [
            ("abcdef.0123456789abcdef", true),
            ("abcdef.0123456789abcde", false),
            ("abcde.0123456789abcdef", false),
            ("ABCDEF.0123456789abcdef", false),
            ("abcdef0123456789abcdef", false),
            ("abcdef.0123456789abcdef.x", false),
        ] {
            assert_eq!(parse(token).is_some(), good, "{token}");
        }
    }

    #[test]
    fn token_validity() {
        let now: Timestamp = "2026-06-01T12:00:00Z".parse().expect("a time");
        let good = [
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-authentication", "true"),
            ("auth-extra-groups", "system:bootstrappers:a,system:bootstrappers:kubeadm:default-node-token"),
            ("expiration", "2026-06-01T12:00:01Z"),
        ];
        let secret = |changes: &[(&str, &str)]| {
            let mut object = json!({"type": TYPE, "data": {}});
            for (key, value) in good.iter().chain(changes) {
                object["data"][*key] = STANDARD.encode(value).into();
            }
            object
        };
        let user = validate_secret(&secret(&[]), "abcdef", "0123456789abcdef", now).expect("good");
        assert_eq!(user.name, "system:bootstrap:abcdef");
        assert_eq!(
            user.groups,
            [
                "system:bootstrappers",
                "system:bootstrappers:a",
                "system:bootstrappers:kubeadm:default-node-token",
                "system:authenticated"
            ]
        );
        for never in ["", "9999-12-31T23:59:59Z"] {
            assert!(
                validate_secret(&secret(&[("expiration", never)]), "abcdef", "0123456789abcdef", now).is_ok()
            );
        }
        let table: [&[(&str, &str)]; 6] = [
            &[("expiration", "2026-06-01T12:00:00Z")],
            &[("expiration", "soon")],
            &[("usage-bootstrap-authentication", "false")],
            &[("auth-extra-groups", "system:masters")],
            &[("auth-extra-groups", "system:bootstrappers:")],
            &[("token-id", "abcdeg")],
        ];
        for changes in table {
            assert!(
                validate_secret(&secret(changes), "abcdef", "0123456789abcdef", now).is_err(),
                "{changes:?}"
            );
        }
        assert!(validate_secret(&secret(&[]), "abcdef", "0123456789abcdeg", now).is_err());
        let mut other = secret(&[]);
        other["type"] = "Opaque".into();
        assert!(validate_secret(&other, "abcdef", "0123456789abcdef", now).is_err());
        let mut deleted = secret(&[]);
        deleted["metadata"]["deletionTimestamp"] = "2026-06-01T00:00:00Z".into();
        assert!(validate_secret(&deleted, "abcdef", "0123456789abcdef", now).is_err());
    }
}
