//! Keeps the credentials in a URL out of Helm's arguments, which a node's users can read, and a password out of its errors. Pure.

use percent_encoding::percent_decode_str;
use serde_json::json;

/// The name by which Helm finds the archive in [`index_of`].
pub(super) const INDEXED_CHART: &str = "repo/chart";

/// The user and password that a URL had.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Login {
    pub username: String,
    pub password: String,
}

/// Returns the URL without its user and password, and those.
pub(super) fn split_login(url: &str) -> (String, Option<Login>) {
    let Some((scheme, rest)) = url.split_once("://") else { return (url.to_owned(), None) };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    let Some((userinfo, _)) = authority.rsplit_once('@') else { return (url.to_owned(), None) };

    // Helm sends a repository's credentials only if it has both.
    let Some((username, password)) =
        userinfo.split_once(':').filter(|(name, word)| !name.is_empty() && !word.is_empty())
    else {
        return (url.to_owned(), None);
    };
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let login = Login { username: decode(username), password: decode(password) };
    (format!("{scheme}://{}", &rest[userinfo.len() + 1..]), Some(login))
}

/// Whether this is the URL of an archive with a user, or with a query, which may be a token or a signature.
pub(super) fn is_private_archive(url: &str) -> bool {
    (url.starts_with("https://") || url.starts_with("http://")) && url.contains(['@', '?'])
}

/// A repository's index with only this archive, on one line for run.sh. Helm takes the real name and version from the archive.
pub(super) fn index_of(url: &str) -> String {
    let chart =
        json!({"apiVersion": "v2", "name": "chart", "version": "0.0.0", "urls": [split_login(url).0]});
    format!("{}\n", json!({"apiVersion": "v1", "entries": {"chart": [chart]}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_login_leaves_the_url() {
        let login = Login { username: "a".to_owned(), password: "b/@:c".to_owned() };
        assert_eq!(split_login("https://a:b%2F@:c@host/d@e"), ("https://host/d@e".to_owned(), Some(login)));

        for url in ["https://host/a:b@c", "https://host?a:b@c", "https://token@host/a"] {
            assert_eq!(split_login(url), (url.to_owned(), None));
        }
    }
}
