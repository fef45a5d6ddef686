//! Combines authentication, authorization, admission plugins, reviews and token requests into a [`Gate`].

use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use async_trait::async_trait;
use pod_rules::quota::LimitedResource;
use serde_json::{Value, json};

pub use crate::admission::plugins::settings::AdmissionSettings;
use crate::admission::plugins::{Admission, certificates};
pub use crate::auth::authn::Methods;
use crate::auth::authn::legacy_token::UsedSecrets;
use crate::auth::authn::{AUTHENTICATED, Authenticator, account_user};
use crate::auth::authz::{Authorizer, bootstrap_policy, claim_status, escalation, policy_params};
use crate::auth::reviews;
use crate::auth::tokens::Tokens;
use crate::types::webhook_stand_in::WebhookStandIn;
use crate::types::{AdmissionRequest, Decision, Gate, Limits, Lookup, RequestInfo, UserInfo};

/// The dependencies of a [`ClusterGate`].
pub struct GateConfig {
    /// The time.
    pub clock: Clock,
    /// For the names of token volumes.
    pub entropy: Entropy,
    /// Signs and checks tokens of service accounts.
    pub tokens: Arc<Tokens>,
    /// The limits on requests in flight.
    pub limits: Limits,
}

/// The production [`Gate`].
pub struct ClusterGate {
    authenticator: Authenticator,
    authorizer: Arc<Authorizer>,
    admission: Admission,
    limits: Limits,
}

impl ClusterGate {
    /// Reads objects through `lookup`.
    pub fn new(
        config: GateConfig,
        lookup: Arc<dyn Lookup>,
        methods: Methods,
        settings: Arc<AdmissionSettings>,
    ) -> ClusterGate {
        let GateConfig { clock, entropy, tokens, limits } = config;
        let authorizer =
            Arc::new(Authorizer::with_chain(lookup.clone(), methods.sign_in.authorizers.clone()));

        methods.sign_in.authentication.start();
        let authenticator = Authenticator {
            lookup: lookup.clone(),
            tokens,
            clock: clock.clone(),
            methods,
            used: UsedSecrets::default(),
            guesses: Default::default(),
        };

        let admission = Admission { lookup, authorizer: authorizer.clone(), entropy, clock, settings };
        admission.initialize_metrics();
        ClusterGate { authenticator, admission, authorizer, limits }
    }
}

/// A gate constructor for `ApiServer::start`, with all authentication methods enabled.
pub fn cluster_gate(config: GateConfig) -> impl FnOnce(Arc<dyn Lookup>) -> Arc<dyn Gate> {
    gate(config, Methods::default())
}

/// Like [`cluster_gate`], with a choice of authentication methods.
pub fn gate(config: GateConfig, methods: Methods) -> impl FnOnce(Arc<dyn Lookup>) -> Arc<dyn Gate> {
    gate_with(config, methods, Arc::default())
}

/// Like [`gate`], with a choice of admission plugins.
pub fn gate_with(
    config: GateConfig,
    methods: Methods,
    admission: Arc<AdmissionSettings>,
) -> impl FnOnce(Arc<dyn Lookup>) -> Arc<dyn Gate> {
    move |lookup| Arc::new(ClusterGate::new(config, lookup, methods, admission))
}

/// The scheduler, as a client in this process.
pub fn scheduler() -> UserInfo {
    UserInfo::new("system:kube-scheduler", &[AUTHENTICATED])
}

/// All controllers under one name, as clients in this process.
pub fn controller_manager() -> UserInfo {
    UserInfo::new(bootstrap_policy::CONTROLLER_MANAGER, &[AUTHENTICATED])
}

/// The controllers of a cloud under one name, as clients in this process.
pub fn cloud_controller_manager() -> UserInfo {
    UserInfo::new("system:cloud-controller-manager", &[AUTHENTICATED])
}

/// The controller that gives LoadBalancer Services the nodes' addresses.
pub fn service_lb() -> UserInfo {
    UserInfo::new("skiff:servicelb", &[AUTHENTICATED])
}

/// One controller by its service account, such as `deployment-controller`. It may do what upstream's may, which does not
/// include the lists and watches that upstream's controllers share.
pub fn controller(name: &str) -> UserInfo {
    account_user("kube-system", name, "")
}

/// The ConfigMap that records since when legacy token use is tracked. Upstream's cleaner reads it.
fn token_tracking(clock: &Clock) -> Value {
    let name = "kube-apiserver-legacy-service-account-token-tracking";
    let since = clock.now().strftime("%Y-%m-%d").to_string();
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "kube-system"},
        "data": {"since": since}})
}

#[async_trait]
impl Gate for ClusterGate {
    async fn authenticate(
        &self,
        request: &http::request::Parts,
        info: &RequestInfo,
    ) -> Result<UserInfo, ApiError> {
        self.authenticator.authenticate(request, info, &self.authorizer).await
    }

    fn limits(&self) -> Option<Limits> {
        Some(self.limits)
    }

    async fn authorize(&self, user: &UserInfo, info: &RequestInfo) -> Result<Decision, ApiError> {
        self.authorizer.decide(user, info).await
    }

    fn follows_rbac(&self) -> bool {
        self.authorizer.follows_rbac()
    }

    fn runs_plugin(&self, name: &str) -> bool {
        self.admission.settings.runs(name)
    }

    fn webhook_credentials(&self, plugin: &str) -> Option<&http_client::CredentialsFile> {
        self.admission.settings.webhook_credentials.get(plugin)
    }

    fn webhook_stand_in(&self) -> Option<&dyn WebhookStandIn> {
        self.admission.settings.webhook_stand_in.as_deref()
    }

    fn pod_security_defaults(&self) -> pki::access::PodSecurityDefaults {
        self.admission.settings.pod_security_defaults()
    }

    fn limited_resources(&self) -> &[LimitedResource] {
        &self.admission.settings.limited_resources
    }

    async fn reads_template(&self, info: &RequestInfo) -> bool {
        self.admission.reads_template(info).await
    }

    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
        self.admission.admit(request).await
    }

    async fn validate(&self, request: &AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
        escalation::check(&self.authorizer, request).await?;
        policy_params::check(&self.authorizer, &*self.admission.lookup, request).await?;
        claim_status::check(&self.authorizer, request).await?;
        certificates::validate(&self.authorizer, request).await?;
        self.admission.validate(request).await
    }

    async fn review(
        &self,
        user: &UserInfo,
        resource: &Resource,
        namespace: &str,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        reviews::evaluate(&self.authenticator, &self.authorizer, user, resource, namespace, object).await
    }

    async fn issue_token(&self, _: &UserInfo, account: &Value, request: &mut Value) -> Result<(), ApiError> {
        let Authenticator { lookup, tokens, clock, .. } = &self.authenticator;
        reviews::token_request(&**lookup, tokens, clock, account, request).await
    }

    fn default_token_audiences(&self) -> &[String] {
        self.authenticator.tokens.audiences()
    }

    async fn next_used_token_secret(&self) -> (String, String) {
        self.authenticator.used.next().await
    }

    fn bootstrap_objects(&self) -> Vec<Value> {
        let mut objects = bootstrap_policy::objects();
        objects.push(token_tracking(&self.authenticator.clock));
        objects
    }

    fn reconcile(&self, wanted: &Value, existing: &Value) -> Option<Value> {
        bootstrap_policy::reconcile(wanted, existing)
    }

    fn jwks(&self) -> Value {
        self.authenticator.tokens.jwks()
    }

    fn openid_configuration(&self) -> Value {
        self.authenticator.tokens.openid_configuration()
    }
}
