//! The part of a kubeconfig file that components use: cluster and user of its current context, or the first ones where it has
//! none. Deliberately absent: passwords and programs that fetch credentials.

use std::path::{Path, PathBuf};

use api_machinery::decode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use crate::connect::{ConnectError, read};

/// Which cluster, and as whom.
#[derive(Debug)]
pub struct Kubeconfig {
    /// The server's address.
    pub server: String,
    /// PEM of who signed its certificate.
    pub authority: Vec<u8>,
    user: Option<User>,
    path: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct File {
    current_context: String,
    contexts: Vec<Named<Context>>,
    clusters: Vec<Named<Cluster>>,
    users: Vec<Named<User>>,
}

#[derive(Deserialize)]
struct Named<T> {
    #[serde(default)]
    name: String,
    #[serde(alias = "context", alias = "cluster", alias = "user")]
    value: T,
}

#[derive(Deserialize)]
struct Context {
    cluster: String,
    #[serde(default)]
    user: String,
}

/// The one of this name, or the first if no name is asked for.
fn choose<T>(all: Vec<Named<T>>, name: Option<&str>) -> Option<T> {
    all.into_iter().find(|one| name.is_none_or(|name| one.name == name)).map(|one| one.value)
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct User {
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
}

/// Without what is secret.
impl std::fmt::Debug for User {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("User").finish_non_exhaustive()
    }
}

impl Kubeconfig {
    /// Reads a file, and the certificate authority that it may name.
    ///
    /// # Errors
    /// A file cannot be read, or does not say what is needed.
    pub fn read(path: &Path) -> Result<Self, ConnectError> {
        let bytes = read(path)?;
        let text = decode::yaml::text(&bytes).map_err(|error| wrong(path, error.to_string()))?;
        Self::parse(&text, path)
    }

    /// Reads the text of the file at `path`, to which the paths in it are relative.
    ///
    /// # Errors
    /// As [`Kubeconfig::read`].
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConnectError> {
        let decoded = decode::yaml(text.as_bytes(), None).map_err(|error| wrong(path, error.to_string()))?;
        let mut value = decoded.value;
        // kubectl writes lists without items so.
        if let Some(fields) = value.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        let file = File::deserialize(value).map_err(|error| wrong(path, error.to_string()))?;
        let current = Some(file.current_context).filter(|name| !name.is_empty());
        let context =
            match &current {
                Some(name) => Some(choose(file.contexts, Some(name)).ok_or_else(|| {
                    wrong(path, format!("has no context {name:?}, which is its current one"))
                })?),
                None => None,
            };
        let cluster = choose(file.clusters, context.as_ref().map(|context| context.cluster.as_str()));
        let cluster = cluster.ok_or_else(|| wrong(path, "lists no cluster".to_owned()))?;
        let (data, named) = (cluster.certificate_authority_data, cluster.certificate_authority);
        let authority = part(path, data.as_deref(), named.as_deref(), "certificate-authority")?;
        let user = choose(file.users, context.as_ref().map(|context| context.user.as_str()));
        Ok(Self { server: cluster.server, authority, user, path: path.to_owned() })
    }

    /// The user's bearer token.
    pub fn token(&self) -> Option<&str> {
        self.user.as_ref()?.token.as_deref().filter(|token| !token.is_empty())
    }

    /// The file that holds the user's bearer token of the moment.
    pub fn token_file(&self) -> Option<PathBuf> {
        let named = self.user.as_ref()?.token_file.as_deref().filter(|path| !path.as_os_str().is_empty())?;
        Some(self.path.parent().unwrap_or(Path::new("")).join(named))
    }

    /// The user's certificate and key, as PEM.
    ///
    /// # Errors
    /// There is no user, or it has none, or they cannot be read.
    pub fn certificate(&self) -> Result<(Vec<u8>, Vec<u8>), ConnectError> {
        let user = self.user.as_ref().ok_or_else(|| wrong(&self.path, "lists no user".to_owned()))?;
        let part = |data: &Option<String>, named: &Option<PathBuf>, name: &str| {
            part(&self.path, data.as_deref(), named.as_deref(), name)
        };
        Ok((
            part(&user.client_certificate_data, &user.client_certificate, "client-certificate")?,
            part(&user.client_key_data, &user.client_key, "client-key")?,
        ))
    }
}

/// What is in the kubeconfig itself, or in the file that it names.
fn part(path: &Path, data: Option<&str>, named: Option<&Path>, name: &str) -> Result<Vec<u8>, ConnectError> {
    match (data, named) {
        (Some(data), _) => {
            STANDARD.decode(data.trim()).map_err(|error| wrong(path, format!("{name}: {error}")))
        }
        (None, Some(named)) => read(&path.parent().unwrap_or(Path::new("")).join(named)),
        (None, None) => Err(wrong(path, format!("has no {name}"))),
    }
}

pub(crate) fn wrong(path: &Path, what: String) -> ConnectError {
    ConnectError::Kubeconfig { path: path.to_owned(), what }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_context_says_which_cluster_and_as_whom() {
        let text = |current: &str| {
            format!(
                "current-context: {current}
contexts:
- {{name: home, context: {{cluster: a, user: ann}}}}
- {{name: work, context: {{cluster: b, user: bob, namespace: team}}}}
- {{name: nobody, context: {{cluster: b}}}}
clusters:
- {{name: a, cluster: {{server: 'https://a', certificate-authority-data: YQ==}}}}
- {{name: b, cluster: {{server: 'https://b', certificate-authority-data: Yg==}}}}
users:
- {{name: ann, user: {{token: for-a}}}}
- {{name: bob, user: {{token: for-b}}}}
"
            )
        };
        let table = [
            ("home", Ok(("https://a", Some("for-a")))),
            ("work", Ok(("https://b", Some("for-b")))),
            ("nobody", Ok(("https://b", None))),
            ("''", Ok(("https://a", Some("for-a")))),
            ("lost", Err("config: has no context \"lost\", which is its current one")),
        ];
        for (current, wanted) in table {
            let read = Kubeconfig::parse(&text(current), Path::new("config"));
            let read = read.as_ref().map(|read| (read.server.as_str(), read.token()));
            assert_eq!(read.map_err(ToString::to_string), wanted.map_err(str::to_owned), "{current}");
        }
    }

    #[test]
    fn what_is_empty_is_absent() {
        let text = "{contexts: null, current-context: '', users: [{name: a, user: {token: ''}}], clusters: \
                    [{name: a, cluster: {server: 'https://a', certificate-authority-data: YQ==}}]}";
        let read = Kubeconfig::parse(text, Path::new("config")).expect("as kubectl writes it");
        assert_eq!((read.server.as_str(), read.token()), ("https://a", None));
        let none = Kubeconfig::parse("{clusters: null, users: null}", Path::new("config"));
        assert_eq!(none.expect_err("nobody to ask").to_string(), "config: lists no cluster");
    }
}
