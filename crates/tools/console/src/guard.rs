//! Keeps other sites and other local users out.
//!
//! The key travels in a header. A cookie would also be sent to every other port of the same host.

use http::HeaderMap;
use http::header::{AUTHORIZATION, HOST, ORIGIN};
use ring::digest::{Digest, SHA256, digest};

/// Sent with every response.
pub const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// The checks of one run of the console.
pub struct Guard {
    hosts: [String; 2],
    /// Comparing digests takes a time that says nothing about the key.
    authorization: Digest,
}

impl Guard {
    pub fn new(port: u16, key: &str) -> Guard {
        let port = if port == 80 { String::new() } else { format!(":{port}") };
        Guard {
            hosts: [format!("127.0.0.1{port}"), format!("localhost{port}")],
            authorization: digest(&SHA256, format!("Bearer {key}").as_bytes()),
        }
    }

    /// Whether the request names this server, which defeats DNS rebinding, and names no other origin.
    pub fn is_same_origin(&self, headers: &HeaderMap) -> bool {
        self.hosts.iter().any(|host| {
            headers.get(HOST).is_some_and(|given| given == host)
                && headers.get(ORIGIN).is_none_or(|origin| *origin == format!("http://{host}"))
        })
    }

    pub fn has_key(&self, headers: &HeaderMap) -> bool {
        let given = headers.get(AUTHORIZATION).map(|value| digest(&SHA256, value.as_bytes()));
        given.is_some_and(|given| given.as_ref() == self.authorization.as_ref())
    }
}
