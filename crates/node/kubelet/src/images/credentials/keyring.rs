//! The keyring: matches image repositories against the patterns that credentials are stored under. Pure.

use api_machinery::image_name::{DOCKER_HUB, DOCKER_HUB_LEGACY};
use cri::messages::AuthConfig;
use small_code::StableSort;
use wildmatch::WildMatch;

/// Whether a pattern such as `*.example.com:5000/team` matches a repository: each host label may have wildcards, the
/// port must be equal, and the path is a prefix. See upstream's `URLsMatch`.
pub(super) fn pattern_matches(pattern: &str, repository: &str) -> bool {
    let (host, path) = split_host_and_path(pattern);
    let (image_host, image_path) = split_host_and_path(repository);
    if host == DOCKER_HUB_LEGACY && image_host == DOCKER_HUB {
        return image_path.starts_with(path);
    }

    let (name, pattern_port) = split_port(host);
    let (image_name, image_port) = split_port(image_host);
    pattern_port == image_port && image_path.starts_with(path) && host_labels_match(name, image_name)
}

fn host_labels_match(pattern: &str, host: &str) -> bool {
    let mut pairs = pattern.split('.').zip(host.split('.'));
    pattern.split('.').count() == host.split('.').count()
        && pairs.all(|(glob, label)| WildMatch::new(glob).matches(label))
}

fn split_host_and_path(name: &str) -> (&str, &str) {
    name.find('/').map_or((name, ""), |slash| name.split_at(slash))
}

fn split_port(host: &str) -> (&str, Option<&str>) {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => (name, Some(port)),
        _ => (host, None),
    }
}

/// The credentials that match a repository, the most specific pattern first.
pub(super) fn matching_credentials(
    all: impl IntoIterator<Item = (String, AuthConfig)>,
    repository: &str,
) -> Vec<AuthConfig> {
    let mut found: Vec<_> =
        all.into_iter().filter(|(pattern, _)| pattern_matches(pattern, repository)).collect();
    found.stable_sort_by(|(one, _), (other, _)| other.cmp(one));
    found.into_iter().map(|(_, auth)| auth).collect()
}

/// The pattern for a server name in a pull secret. Scheme and API version are ignored.
pub(super) fn server_pattern(server: &str) -> String {
    let plain = server.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = split_host_and_path(plain);
    let path = match path.split_at_checked("/v1".len()) {
        Some(("/v1" | "/v2", rest)) if rest.is_empty() || rest.starts_with('/') => rest,
        _ => path,
    };
    format!("{host}{}", if path == "/" { "" } else { path })
}

#[cfg(test)]
mod tests {
    use api_machinery::image_name::repository_of;
    use k8s_openapi::ByteString;
    use k8s_openapi::api::core::v1::Secret;

    use super::*;
    use crate::images::credentials::credentials_in_secret;

    #[test]
    fn patterns_match_hosts_by_label_and_paths_by_prefix() {
        let yes = [
            ("a.example", "a.example/app"),
            ("*.example", "a.example/app"),
            ("a-*-b?.*.example:5000/team", "a-x-y-bz.q.example:5000/team/app"),
            ("a.example/team/", "a.example/team/app"),
            ("docker.io", "docker.io/library/nginx"),
            ("index.docker.io", "docker.io/team/app"),
            ("*a*ab", "aab/x"),
        ];
        let no = [
            ("*.example", "example/app"),
            ("*.example", "a.b.example/app"),
            ("a.example", "a.example:5000/app"),
            ("a.example:5000", "a.example/app"),
            ("a.example/team", "a.example/other"),
            ("a.example", "a.example.evil/app"),
            ("*", "a.example/app"),
            ("a?.x", "a.x/app"),
        ];
        for (pattern, repository) in yes {
            assert!(pattern_matches(pattern, repository), "{pattern} {repository}");
        }
        for (pattern, repository) in no {
            assert!(!pattern_matches(pattern, repository), "{pattern} {repository}");
        }
    }

    #[test]
    fn a_pull_secret_fits_its_registry_only() {
        let json = r#"{"auths":{"https://a.example/":{"auth":"dTpw"},"a.example/team":{"username":"t","password":"q"},
            "https://index.docker.io/v1/":{"auth":"aDpp"}, "http://b.example/v2/team": {"username":"b"}}}"#;
        let data = [(".dockerconfigjson".to_owned(), ByteString(json.as_bytes().to_vec()))];
        let secret = Secret { data: Some(data.into()), ..Secret::default() };
        let users = |image: &str| {
            let found = credentials_in_secret(&secret, &repository_of(image));
            found.into_iter().map(|auth| auth.username).collect::<Vec<_>>()
        };
        assert_eq!(users("a.example/team/app:1"), ["t", "u"]);
        assert_eq!(users("a.example/other"), ["u"]);
        assert_eq!(users("nginx"), ["h"]);
        assert_eq!(users("b.example/team/app"), ["b"]);
        assert!(users("a.example.evil/x").is_empty() && users("b.example/other").is_empty());
    }
}
