//! The claims of service account tokens, in the bound form and in the legacy form that is stored in Secrets.

use serde::{Deserialize, Serialize};

/// The issuer of legacy tokens, which are valid while their Secret holds them.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// An object that a token is bound to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    /// The name.
    pub name: String,
    /// The uid.
    pub uid: String,
}

/// The claim `kubernetes.io`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesClaim {
    /// The namespace of everything but the node.
    pub namespace: String,
    /// The node of the pod, or the node that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    /// The pod that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    /// The secret that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    /// The service account.
    pub serviceaccount: Reference,
    /// When a token with an extended lifetime would have expired, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// The claims of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences.
    pub aud: Vec<String>,
    /// The expiry, in seconds since 1970.
    pub exp: i64,
    /// The time of issue.
    pub iat: i64,
    /// The issuer.
    pub iss: String,
    /// The token ID.
    pub jti: String,
    /// The service account and the bound object.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: KubernetesClaim,
    /// The start of validity.
    pub nbf: i64,
    /// The user's name.
    pub sub: String,
}

#[derive(Deserialize)]
struct Issued {
    iss: String,
}

/// The claims of a token whose issuer is [`LEGACY_ISSUER`].
#[derive(Deserialize)]
struct Legacy {
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    uid: String,
}

impl Claims {
    /// Parses claims from this issuer, or legacy claims, which are valid for `audiences` and do not expire.
    pub(super) fn read(json: &[u8], issuers: &[String], audiences: &[String]) -> Option<Claims> {
        let Issued { iss } = serde_json::from_slice(json).ok()?;
        if issuers.contains(&iss) {
            return serde_json::from_slice(json).ok();
        }
        if iss != LEGACY_ISSUER {
            return None;
        }

        let Legacy { sub, namespace, secret, account, uid } = serde_json::from_slice(json).ok()?;
        let kubernetes = KubernetesClaim {
            namespace,
            secret: Some(Reference { name: secret, uid: String::new() }),
            serviceaccount: Reference { name: account, uid },
            ..KubernetesClaim::default()
        };
        Some(Claims { iss, sub, kubernetes, aud: audiences.to_owned(), exp: i64::MAX, ..Claims::default() })
    }

    /// For a legacy token, the Secret that must still hold it.
    pub fn legacy_secret_name(&self) -> Option<&str> {
        if self.iss != LEGACY_ISSUER {
            return None;
        }
        Some(&self.kubernetes.secret.as_ref()?.name)
    }
}
