//! Chooses the credentials for a host. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cri::messages::AuthConfig;

use crate::error::{Error, Result};
use crate::registries::{Host, Registries};

pub enum Credentials {
    Anonymous,
    Basic(Login),
    /// An OAuth refresh token, for the token server.
    IdentityToken(String),
    /// A bearer token, for the registry itself.
    RegistryToken(String),
}

pub struct Login {
    pub username: String,
    pub password: String,
}

impl Login {
    /// `USERNAME:PASSWORD` in base64.
    pub fn encode(&self) -> String {
        STANDARD.encode(format!("{}:{}", self.username, self.password))
    }
}

impl Credentials {
    /// Those of the request if they are for `host`, and otherwise the node's. Unless they name a server, the request's
    /// are for the image's registry, and not for its mirrors.
    pub fn for_host(
        host: &Host,
        image_registry: &Host,
        requested: Option<&AuthConfig>,
        registries: &Registries,
    ) -> Result<Credentials> {
        if let Some(auth) = requested
            && server_of(auth)?.as_ref().unwrap_or(image_registry) == host
        {
            let credentials = Credentials::decode(auth)?;
            if !matches!(credentials, Credentials::Anonymous) {
                return Ok(credentials);
            }
        }

        let Some(auth) = registries.configs.get(host).and_then(|config| config.auth.as_ref()) else {
            return Ok(Credentials::Anonymous);
        };
        Credentials::decode(&AuthConfig {
            username: auth.username.clone(),
            password: auth.password.clone(),
            auth: auth.auth.clone(),
            identity_token: auth.identity_token.clone(),
            ..AuthConfig::default()
        })
    }

    /// Tokens come first: `docker login` stores a placeholder for a user beside them.
    fn decode(auth: &AuthConfig) -> Result<Credentials> {
        if !auth.registry_token.is_empty() {
            return Ok(Credentials::RegistryToken(auth.registry_token.clone()));
        }
        if !auth.identity_token.is_empty() {
            return Ok(Credentials::IdentityToken(auth.identity_token.clone()));
        }
        if !auth.username.is_empty() || auth.auth.is_empty() {
            return Ok(Credentials::from_login(&auth.username, &auth.password));
        }

        let pair = STANDARD.decode(auth.auth.trim()).ok().and_then(|pair| String::from_utf8(pair).ok());
        match pair.as_deref().and_then(|pair| pair.split_once(':')) {
            Some((username, password)) => Ok(Credentials::from_login(username, password)),
            None => Err(Error::InvalidCredentials("auth must be USERNAME:PASSWORD in base64")),
        }
    }

    fn from_login(username: &str, password: &str) -> Credentials {
        match username {
            "" if password.is_empty() => Credentials::Anonymous,
            // The conventions of containerd and of Docker's credential helpers.
            "" | "<token>" => Credentials::IdentityToken(password.to_owned()),
            _ => Credentials::Basic(Login { username: username.to_owned(), password: password.to_owned() }),
        }
    }
}

fn server_of(auth: &AuthConfig) -> Result<Option<Host>> {
    let address = auth.server_address.as_str();
    if address.is_empty() {
        return Ok(None);
    }

    let without_scheme = address.split_once("://").map_or(address, |(_, rest)| rest);
    let host = Host::try_from(without_scheme.split('/').next().unwrap_or_default().to_owned());
    host.map(Some).map_err(|_| Error::InvalidCredentials("the server address must be a host or a URL"))
}
