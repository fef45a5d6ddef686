//! Where an image is looked for, and in which order. Pure.

use crate::error::{Error, Result};
use crate::reference::{Reference, is_valid_path};
use crate::registries::{Endpoint, Registries};

/// A repository on one server.
#[derive(Clone, PartialEq)]
pub struct Location {
    pub endpoint: Endpoint,
    pub repository_path: String,
    /// HTTPS to a loopback registry without TLS settings, after plain HTTP. As in containerd, any certificate will do.
    pub is_loopback_fallback: bool,
}

impl Location {
    /// A server without TLS has given its response already. One with TLS rejects or drops a plain request.
    pub fn is_useless_after(&self, failures: &[Error]) -> bool {
        self.is_loopback_fallback
            && !matches!(failures.last(), Some(Error::Request(_) | Error::UnexpectedStatus { .. }))
    }
}

/// The rewritten name on the mirrors, the original name on the mirrors, and then the registry itself. With
/// `mirrors_only`, only the first of these that exists.
pub fn locations_of(image: &Reference, registries: &Registries, mirrors_only: bool) -> Result<Vec<Location>> {
    let mut locations = Vec::new();
    if let Some(mirror) = registries.mirror_of(&image.registry) {
        let rewritten = mirror.rewrite.iter().find_map(|rule| rule.apply(&image.path));
        for path in rewritten.iter().chain([&image.path]) {
            if !is_valid_path(path) {
                return Err(Error::InvalidReference {
                    name: path.clone(),
                    reason: "it is the result of a rewrite in registries.yaml",
                });
            }

            for endpoint in &mirror.endpoint {
                let location = Location {
                    endpoint: endpoint.clone(),
                    repository_path: path.clone(),
                    is_loopback_fallback: false,
                };
                if !locations.contains(&location) {
                    locations.push(location);
                }
            }
            if mirrors_only && !locations.is_empty() {
                return Ok(locations);
            }
        }
    }

    // A registry that is its own last mirror has had its scheme chosen.
    let is_listed = locations
        .last()
        .is_some_and(|last| last.endpoint.host == image.registry && last.endpoint.path.is_empty());
    if !is_listed {
        locations.extend(default_locations(image, registries));
    }
    Ok(locations)
}

fn default_locations(image: &Reference, registries: &Registries) -> Vec<Location> {
    let host = &image.registry;
    let location = |is_https| Location {
        endpoint: Endpoint { is_https, host: host.clone(), path: String::new() },
        repository_path: image.path.clone(),
        is_loopback_fallback: false,
    };

    let has_certificates =
        registries.tls_of(host).is_some_and(|tls| tls.has_ca() || tls.has_client_certificate());
    if host.is_loopback() && !host.0.ends_with(":443") && !has_certificates {
        return vec![location(false), Location { is_loopback_fallback: true, ..location(true) }];
    }
    vec![location(true)]
}

impl Location {
    /// The URL of the repository, to which `/manifests/...` or `/blobs/...` is added.
    pub fn base_url(&self) -> String {
        let scheme = if self.endpoint.is_https { "https" } else { "http" };
        let prefix = if self.endpoint.path.is_empty() { "/v2" } else { &self.endpoint.path };
        format!("{scheme}://{}{prefix}/{}", self.endpoint.host.authority(), self.repository_path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_come_before_the_registry() {
        let file = r#"{"mirrors": {
            "docker.io": {"endpoint": ["m.test/v2/hub"], "rewrite": {"^library/(.*)": "x/$1"}},
            "plain.test": {"endpoint": ["http://plain.test"]},
            "localhost:5000": {},
            "*": {"endpoint": ["all.test"]}}}"#;
        let registries: Registries = serde_json::from_str(file).expect("valid");
        let urls = |name: &str, mirrors_only| -> Vec<String> {
            let locations = locations_of(&Reference::parse(name).expect(name), &registries, mirrors_only);
            locations.expect(name).iter().map(Location::base_url).collect()
        };
        let hub = [
            "https://m.test/v2/hub/x/a",
            "https://m.test/v2/hub/library/a",
            "https://registry-1.docker.io/v2/library/a",
        ];
        assert_eq!(urls("a", false), hub);
        assert_eq!(urls("a", true), hub[..1]);
        assert_eq!(urls("plain.test/a", false), ["http://plain.test/v2/a"]);
        assert_eq!(urls("b.test/a", false), ["https://all.test/v2/a", "https://b.test/v2/a"]);
        assert_eq!(
            urls("localhost:5000/a", true),
            ["http://localhost:5000/v2/a", "https://localhost:5000/v2/a"]
        );
    }
}
