//! A client for the query APIs of EC2, ELBv2 and STS: supplies credentials, retries requests and follows pages.
//!
//! A request whose response is lost is repeated, unless it is a creation without an idempotency token.

use std::sync::Arc;

use super::credentials::CredentialChain;
use super::query::send;
use super::session::Session;
use super::sign::Credentials;
use super::xml;
use crate::environment::SettingError;
use crate::provider::{ProviderError, ProviderResult};
use crate::request::{RequestError, retry};

pub use super::query::Parameters;
pub use super::session::Endpoint;

const MAX_PAGES: usize = 1000;

/// How an API passes the token of a list's next page.
#[derive(Clone, Copy)]
pub struct Pagination<'a> {
    /// The request parameter that takes the token.
    pub parameter: &'a str,
    /// The elements that lead to the token in a response.
    pub response_path: &'a [&'a str],
}

impl Pagination<'static> {
    /// That of EC2's `Describe` actions.
    pub const EC2: Self = Self { parameter: "NextToken", response_path: &["nextToken"] };
}

/// Signs and sends requests.
pub struct Client {
    session: Arc<Session>,
    credentials: CredentialChain,
}

impl Client {
    /// A client with the credentials of the standard chain.
    pub fn new(session: Session) -> Result<Self, SettingError> {
        let session = Arc::new(session);
        Ok(Self { credentials: CredentialChain::new(session.clone())?, session })
    }

    /// Sends a request until it succeeds, a few times at most.
    pub async fn call(
        &self,
        endpoint: &Endpoint,
        action: &str,
        parameters: &Parameters,
    ) -> Result<String, RequestError> {
        self.send_with_retries(endpoint, action, parameters, true).await
    }

    /// Sends a creation that has no idempotency token, and retries only if it certainly had no effect. The caller must
    /// look the resource up before it tries again.
    pub async fn create(
        &self,
        endpoint: &Endpoint,
        action: &str,
        parameters: &Parameters,
    ) -> Result<String, RequestError> {
        self.send_with_retries(endpoint, action, parameters, false).await
    }

    /// Sends a deletion. An error with `not_found_code` counts as success.
    pub(super) async fn delete(
        &self,
        endpoint: &Endpoint,
        action: &str,
        parameters: &Parameters,
        not_found_code: &str,
    ) -> ProviderResult<()> {
        match self.call(endpoint, action, parameters).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.code == not_found_code => Ok(()),
            Err(failure) => Err(failure.into()),
        }
    }

    async fn send_with_retries(
        &self,
        endpoint: &Endpoint,
        action: &str,
        parameters: &Parameters,
        repeatable: bool,
    ) -> Result<String, RequestError> {
        let send_with = |credentials: Credentials| async move {
            let attempt = || send(&self.session, endpoint, action, parameters, Some(&credentials));
            retry(&self.session.environment.entropy, repeatable, attempt).await
        };

        let credentials = self.credentials.get().await?;
        let result = send_with(credentials.clone()).await;
        if !matches!(result, Err(RequestError { error: ProviderError::Unauthenticated(_), .. })) {
            return result;
        }

        // The credentials may have been revoked or replaced before their expiry.
        self.credentials.invalidate();
        match self.credentials.get().await? {
            renewed if renewed != credentials => send_with(renewed).await,
            _ => result,
        }
    }

    /// The items of all pages of a list.
    pub async fn list_pages<T>(
        &self,
        endpoint: &Endpoint,
        action: &str,
        parameters: Parameters,
        pagination: Pagination<'_>,
        mut read_page: impl FnMut(roxmltree::Node<'_, '_>) -> Vec<T>,
    ) -> Result<Vec<T>, RequestError> {
        let mut all = Vec::new();
        let mut next = String::new();

        for _ in 0..MAX_PAGES {
            let page = match next.as_str() {
                "" => parameters.clone(),
                next => parameters.clone().with(pagination.parameter, next),
            };
            let response = self.call(endpoint, action, &page).await?;
            let document = xml::parse(&response)?;
            all.extend(read_page(document.root_element()));

            let following = xml::text(document.root_element(), pagination.response_path).to_owned();
            if following.is_empty() {
                return Ok(all);
            }
            if following == next {
                break;
            }
            next = following;
        }

        // An incomplete list must not be acted on.
        Err(ProviderError::Transient(format!("{action}: the response has too many pages")).into())
    }
}

/// Sends a request whose response is not paginated.
pub async fn call_and_read<T>(
    client: &Client,
    endpoint: &Endpoint,
    action: &str,
    parameters: &Parameters,
    read: impl FnOnce(roxmltree::Node<'_, '_>) -> T,
) -> ProviderResult<T> {
    let response = client.call(endpoint, action, parameters).await?;
    let document = xml::parse(&response)?;
    Ok(read(document.root_element()))
}
