//! What a kubeconfig means for an API client. `http_client::kubeconfig` reads the file, and kube's types decode its entries.
//!
//! For a component, the server is always verified against the file's CA, a user has exactly one kind of credentials, `token` overrides
//! `tokenFile`, `exec` plugins run, and unsupported fields only cause a warning. Tools follow the wider rules in `kubectl`, and find
//! their file through `session`.

mod kubectl;

use std::path::{Path, PathBuf};

use api_machinery::value_ext::ValueExt;
use http_client::kubeconfig::{self as file, data_or_file, selected};
use kube::config::{AuthInfo, Cluster, ExecAuthCluster, ExecConfig};
use secrecy::ExposeSecret;
use serde_json::Value;

pub(crate) use self::kubectl::OidcProvider;

/// Fields of a cluster or a user that have no effect in a component. Its client warns of them.
const UNSUPPORTED: [&str; 8] = [
    "insecure-skip-tls-verify",
    "username",
    "password",
    "auth-provider",
    "as",
    "as-uid",
    "as-groups",
    "as-user-extra",
];

/// A kubeconfig is unreadable or invalid.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct KubeconfigError {
    path: PathBuf,
    problem: String,
}

impl KubeconfigError {
    pub(crate) fn new(path: &Path, problem: impl std::fmt::Display) -> Self {
        Self { path: path.to_owned(), problem: problem.to_string() }
    }
}

/// How a client knows that it talks to the right server.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Verification {
    /// By the endpoint's CA bundle.
    #[default]
    Authority,
    /// By the usable certificates of that bundle or, if it is empty, by the system's CAs.
    AuthorityOrSystem,
    /// Any certificate is accepted.
    Skipped,
    /// There is no TLS, as with `kubectl proxy`.
    PlainHttp,
}

/// How to reach and verify an API server.
#[derive(Clone, Default, PartialEq)]
pub struct Endpoint {
    /// The server's URL.
    pub server: String,
    /// The CA bundle, in PEM.
    pub authority: Vec<u8>,
    /// What the server's certificate is verified against.
    pub verification: Verification,
    /// Precedes each request's path, for a gateway to several clusters such as Rancher's.
    pub path_prefix: String,
    /// Sent with each request.
    pub headers: http::HeaderMap,
    /// The name to verify the server's certificate against, instead of the URL's host.
    pub tls_server_name: Option<String>,
    /// The proxy to connect through. It may hold a password.
    pub proxy_url: Option<String>,
    /// The proxy that the environment has for the server. It is used without a `proxy_url`.
    pub environment_proxy: Option<String>,
    /// Further servers of the cluster.
    pub failover: Option<std::sync::Arc<crate::failover::Failover>>,
    /// The component whose `rest_client_*` metrics count the requests.
    pub component: Option<instrumentation::Component>,
    /// Whether to do without HTTP/2, which cannot upgrade a connection.
    pub is_http1_only: bool,
}

impl Endpoint {
    /// A server that is reached directly, and verified against this CA bundle.
    pub fn new(server: &str, authority: &[u8]) -> Self {
        Self { server: server.to_owned(), authority: authority.to_vec(), ..Self::default() }
    }
}

/// How a user authenticates.
#[derive(Default, PartialEq)]
pub(crate) struct Credentials {
    /// The certificate and the key, in PEM.
    pub(crate) certificate: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) authorization: Authorization,
}

/// The source of the `Authorization` header.
#[derive(Default, PartialEq)]
pub(crate) enum Authorization {
    #[default]
    None,
    Token(String),
    TokenFile(PathBuf),
    /// The name and the password, in base64.
    Basic(String),
    Issued(Issuer),
}

/// A source of credentials that expire.
#[derive(Clone, PartialEq)]
pub(crate) enum Issuer {
    Exec(Exec),
    Oidc(OidcProvider),
}

/// A credential plugin, comparable so that a reload notices a change.
#[derive(Clone)]
pub(crate) struct Exec(pub(crate) Box<ExecConfig>);

impl PartialEq for Exec {
    fn eq(&self, other: &Self) -> bool {
        serde_json::to_value(&self.0).ok() == serde_json::to_value(&other.0).ok()
    }
}

/// The selected cluster and user of a kubeconfig.
pub struct Kubeconfig {
    /// The cluster.
    pub endpoint: Endpoint,
    /// The unsupported fields that are set.
    pub(crate) ignored: Vec<&'static str>,
    user: AuthInfo,
    /// As the file has it, with the fields that only tools use.
    user_entry: Value,
    /// The flags with which kubectl selects the same user; `None` for a component.
    kubectl_flags: Option<Vec<String>>,
    path: PathBuf,
}

/// Leaves out everything secret.
impl std::fmt::Debug for Kubeconfig {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Kubeconfig").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Kubeconfig {
    /// Reads a kubeconfig, and the CA file that it may name.
    pub fn read(path: &Path) -> Result<Self, KubeconfigError> {
        Self::for_component(&file::read(path).map_err(|error| KubeconfigError::new(path, error))?, path)
    }

    /// Parses the text of the kubeconfig at `path`. File names in it are relative to that file's directory.
    pub fn parse(text: &str, path: &Path) -> Result<Self, KubeconfigError> {
        let parsed = file::parse(text.as_bytes(), path).map_err(|error| KubeconfigError::new(path, error))?;
        Self::for_component(&parsed, path)
    }

    fn for_component(file: &Value, path: &Path) -> Result<Self, KubeconfigError> {
        let (cluster, user) = select_entries(file, path)?;
        let config = Self::from_entries(cluster, user, path)?;
        if config.endpoint.authority.is_empty() {
            return Err(KubeconfigError::new(path, "has no certificate-authority"));
        }
        Ok(config)
    }

    fn from_entries(cluster: &Value, user: &Value, path: &Path) -> Result<Self, KubeconfigError> {
        let invalid = |problem: String| KubeconfigError::new(path, problem);
        let is_insecure = cluster["insecure-skip-tls-verify"] == true;
        let ignored =
            UNSUPPORTED.into_iter().filter(|field| is_set(&cluster[field]) || is_set(&user[field])).collect();

        let authority =
            data_or_file(cluster, "certificate-authority").map_err(|error| invalid(error.to_string()))?;
        let has_authority = authority.is_some();
        let authority = authority.unwrap_or_default();
        // An empty file must not widen the trust to the system's CAs.
        if has_authority && authority.is_empty() {
            return Err(invalid("invalid certificate-authority: no PEM certificate found".to_owned()));
        }

        let user_entry = user.clone();
        let mut user: AuthInfo =
            decode_entry(user).map_err(|error| invalid(format!("invalid user: {error}")))?;
        let extensions = &cluster["extensions"];
        let cluster: Cluster =
            decode_entry(cluster).map_err(|error| invalid(format!("invalid cluster: {error}")))?;

        let endpoint = Endpoint {
            server: cluster.server.ok_or_else(|| invalid("the cluster has no server".to_owned()))?,
            authority,
            tls_server_name: cluster.tls_server_name,
            proxy_url: cluster.proxy_url,
            ..Endpoint::default()
        };

        if let Some(exec) = &mut user.exec {
            let mut extensions = extensions.array_or_empty().iter();
            let config =
                extensions.find(|extension| extension["name"] == "client.authentication.k8s.io/exec");
            exec.cluster = Some(ExecAuthCluster {
                server: Some(endpoint.server.clone()),
                certificate_authority_data: has_authority.then(|| endpoint.authority.clone()),
                proxy_url: endpoint.proxy_url.clone(),
                tls_server_name: endpoint.tls_server_name.clone(),
                config: config.map(|config| config["extension"].clone()),
                insecure_skip_tls_verify: (is_insecure && !has_authority).then_some(true),
            });
        }

        Ok(Self { endpoint, ignored, user, user_entry, kubectl_flags: None, path: path.to_owned() })
    }

    /// The user's bearer token.
    pub fn token(&self) -> Option<&str> {
        self.user.token.as_ref().map(ExposeSecret::expose_secret)
    }

    /// The user's certificate and key, in PEM.
    pub fn certificate(&self) -> Result<(Vec<u8>, Vec<u8>), KubeconfigError> {
        let read = |field| match data_or_file(&self.user_entry, field) {
            Ok(Some(pem)) => Ok(pem),
            Ok(None) => Err(KubeconfigError::new(&self.path, format!("has no {field}"))),
            Err(error) => Err(KubeconfigError::new(&self.path, error)),
        };
        Ok((read("client-certificate")?, read("client-key")?))
    }

    fn has_certificate(&self) -> bool {
        self.user.client_certificate.is_some() || self.user.client_certificate_data.is_some()
    }

    pub(crate) fn credentials(&self) -> Result<Credentials, KubeconfigError> {
        if let Some(flags) = &self.kubectl_flags {
            return self.tool_credentials(flags);
        }

        let authorization = self.authorization();
        let certificate = if authorization == Authorization::None { Some(self.certificate()?) } else { None };
        Ok(Credentials { certificate, authorization })
    }

    /// As in client-go, a plugin only runs for a user without other credentials.
    fn authorization(&self) -> Authorization {
        match (self.token(), &self.user.token_file, &self.user.exec) {
            (Some(token), ..) => Authorization::Token(token.to_owned()),
            (_, Some(file), _) => Authorization::TokenFile(file.into()),
            (.., Some(exec)) if !self.has_certificate() => {
                Authorization::Issued(Issuer::Exec(Exec(Box::new(exec.clone()))))
            }
            _ => Authorization::None,
        }
    }
}

/// The cluster and the user of the current context.
fn select_entries<'a>(file: &'a Value, path: &Path) -> Result<(&'a Value, &'a Value), KubeconfigError> {
    let select = |kind| selected(file, kind).map_err(|error| KubeconfigError::new(path, error));
    let cluster = select("cluster")?.ok_or_else(|| KubeconfigError::new(path, "no cluster found"))?;
    Ok((cluster, select("user")?.unwrap_or(&Value::Null)))
}

/// kubectl writes unset fields as null, empty or false.
fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != "" && *value != false
}

/// Decodes the supported fields that are set, so that no other field can make the file invalid.
fn decode_entry<T: serde::de::DeserializeOwned>(entry: &Value) -> serde_json::Result<T> {
    let mut fields = entry.as_object().cloned().unwrap_or_default();
    let unused =
        |name: &str| UNSUPPORTED.contains(&name) || ["extensions", "disable-compression"].contains(&name);
    fields.retain(|name, value| is_set(value) && !unused(name));

    if let Some(Value::Object(exec)) = fields.get_mut("exec") {
        exec.retain(|_, value| is_set(value));
        // To Go, a variable whose value is null or missing is empty.
        for variable in exec.get_mut("env").and_then(Value::as_array_mut).into_iter().flatten() {
            if variable.is_object() && variable["value"].is_null() {
                variable["value"] = "".into();
            }
        }
    }
    serde_json::from_value(fields.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_context_selects_cluster_and_user() {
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
            ("lost", Err("config: current context \"lost\" not found")),
        ];
        for (current, wanted) in table {
            let read = Kubeconfig::parse(&text(current), Path::new("config"));
            let read = read.as_ref().map(|read| (read.endpoint.server.as_str(), read.token()));
            assert_eq!(read.map_err(ToString::to_string), wanted.map_err(str::to_owned), "{current}");
        }
    }

    #[test]
    fn empty_fields_are_absent() {
        let text = "{contexts: null, current-context: '', users: [{name: a, user: {token: ''}}], clusters: \
                    [{name: a, cluster: {server: 'https://a', certificate-authority-data: YQ==}}]}";
        let read = Kubeconfig::parse(text, Path::new("config")).expect("as kubectl writes it");
        assert_eq!((read.endpoint.server.as_str(), read.token()), ("https://a", None));
        let none = Kubeconfig::parse("{clusters: null, users: null}", Path::new("config"));
        assert_eq!(none.expect_err("no server").to_string(), "config: no cluster found");
    }

    #[test]
    fn unnamed_entries_and_unused_fields_of_any_type_load() {
        let text = "{preferences: [], users: [{user: {token: t, as: 1}}, {user: {exec: 1}}], clusters: \
            [{cluster: {server: 'https://a', certificate-authority-data: ' YQ== ', extensions: 1}}]}";
        let read = Kubeconfig::parse(text, Path::new("config")).expect("valid");
        assert_eq!((read.token(), read.ignored.as_slice()), (Some("t"), &["as"][..]));
    }
}
