//! Microsoft Entra ID tokens for Azure Resource Manager: by federated token, managed identity or client secret.

use api_machinery::clock::Clock;
use async_trait::async_trait;

use crate::environment::{Environment, SettingError};
use crate::provider::ProviderResult;
use crate::refresh::Expiring;
use crate::request::{HttpClient, encode_form, escape};
use crate::rest::settings::Settings;
use crate::rest::token::{self, Identity, fetch, post_grant, read_secret};

/// The header that the instance metadata service requires.
pub(super) const METADATA_HEADER: (&str, &str) = ("Metadata", "true");
const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";

pub(super) enum AzureIdentity {
    /// The instance metadata service's URL for the token.
    Managed(String),
    Application {
        url: String,
        client_id: String,
        scope: String,
        proof: ClientCredential,
    },
}

/// How an application proves its identity.
pub(super) enum ClientCredential {
    Secret(String),
    /// The path of another identity provider's token.
    FederatedToken(String),
}

impl AzureIdentity {
    /// Chooses as Azure's own manager does: the variables of workload identity override the file.
    pub(super) fn read(
        settings: &mut Settings,
        environment: &Environment,
        audience: &str,
        authority: &str,
        metadata: &str,
    ) -> Result<Self, SettingError> {
        let is_managed = settings.flag("useManagedIdentityExtension")?;
        let is_federated = settings.flag("useFederatedWorkloadIdentityExtension")?
            || environment.var("AZURE_FEDERATED_TOKEN_FILE").is_some();
        let assigned = settings.text("userAssignedIdentityID");

        // All keys are read, so that none is reported as unknown. A missing one fails only where it is needed.
        let mut setting = |key, variable| {
            let in_file = settings.text(key);
            environment.var(variable).map(str::to_owned).or(in_file).ok_or_else(|| {
                SettingError::new(
                    key,
                    format!("is required, unless {variable} or useManagedIdentityExtension is set"),
                )
            })
        };
        let tenant = setting("tenantId", "AZURE_TENANT_ID");
        let client_id = setting("aadClientId", "AZURE_CLIENT_ID");
        let secret = setting("aadClientSecret", "AZURE_CLIENT_SECRET");
        let token_file = setting("aadFederatedTokenFile", "AZURE_FEDERATED_TOKEN_FILE");

        if is_managed && !is_federated {
            return Ok(Self::Managed(managed_token_url(metadata, audience, assigned.as_deref())));
        }

        Ok(Self::Application {
            url: format!("{authority}/{}/oauth2/v2.0/token", escape(&tenant?)),
            client_id: client_id?,
            scope: format!("{audience}/.default"),
            proof: if is_federated {
                ClientCredential::FederatedToken(token_file?)
            } else {
                ClientCredential::Secret(secret?)
            },
        })
    }
}

/// `assigned` is the resource ID or the client ID of a user-assigned identity.
fn managed_token_url(metadata: &str, audience: &str, assigned: Option<&str>) -> String {
    let resource = format!("{audience}/");
    let mut query = vec![("api-version", "2018-02-01"), ("resource", resource.as_str())];
    if let Some(id) = assigned {
        let parameter = if id.starts_with('/') { "msi_res_id" } else { "client_id" };
        query.push((parameter, id));
    }

    format!("{metadata}/metadata/identity/oauth2/token?{}", encode_form(&query))
}

#[async_trait]
impl Identity for AzureIdentity {
    async fn token(&self, http: &HttpClient, clock: &Clock) -> ProviderResult<Expiring<String>> {
        match self {
            Self::Managed(url) => token::parse(&fetch(http, url, &[METADATA_HEADER], None).await?, clock),
            Self::Application { url, client_id, scope, proof } => {
                let mut fields =
                    vec![("grant_type", "client_credentials"), ("client_id", client_id), ("scope", scope)];
                let assertion;
                match proof {
                    ClientCredential::Secret(secret) => fields.push(("client_secret", secret)),
                    ClientCredential::FederatedToken(path) => {
                        assertion = read_secret(path)?;
                        fields.push(("client_assertion_type", ASSERTION_TYPE));
                        fields.push(("client_assertion", &assertion));
                    }
                }

                post_grant(http, clock, url, &fields).await
            }
        }
    }
}
