//! Types that all stages of a request share, and the two traits that separate the layers.
//!
//! The watch cache implements [`Lookup`], through which authorizers and admission read objects. `gate` implements
//! [`Gate`], through which the registry and the pipeline reach authentication, authorization and admission. Tests
//! substitute both.
//!
//! This part also has small formats and hooks. It knows no stage.

pub(crate) mod body;
pub(crate) mod discovery;
pub(crate) mod endpoint;
pub(crate) mod error;
pub mod history;
pub(crate) mod lifecycle;
pub(crate) mod metrics;
pub(crate) mod name_index;
pub(crate) mod references;
pub(crate) mod server_leases;
pub(crate) mod telemetry;
pub mod webhook_stand_in;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use async_trait::async_trait;
use bytes::Bytes;
use pod_rules::quota::LimitedResource;
use serde_json::Value;

/// The default of a `TokenRequest`'s `expirationSeconds`.
pub const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// Any error that a body can end with.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of every response, streamed or whole.
pub type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, BoxError>;

/// The body of every request, whichever transport carried it.
pub type RequestBody = http_body_util::combinators::UnsyncBoxBody<Bytes, BoxError>;

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// The user name, such as `system:node:a`.
    pub name: String,
    /// The unique id, or empty.
    pub uid: String,
    /// The groups, `system:authenticated` among them once authentication has succeeded.
    pub groups: Vec<String>,
    /// Further attributes, such as the pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// A user by name and groups.
    pub fn new(name: &str, groups: &[&str]) -> UserInfo {
        UserInfo {
            name: name.to_owned(),
            groups: groups.iter().map(|group| (*group).to_owned()).collect(),
            ..UserInfo::default()
        }
    }

    /// Whether the user is in `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|mine| mine == group)
    }
}

/// The attributes of a request, parsed from its method, path and query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// The API verb (`get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`), or for
    /// paths that name no resource the HTTP method in lower case.
    pub verb: String,
    /// Empty for the core group.
    pub api_group: String,
    /// Such as `v1`.
    pub api_version: String,
    /// The plural name, or empty.
    pub resource: String,
    /// Such as `status`, or empty.
    pub subresource: String,
    /// Empty for cluster-scoped requests and for requests over all namespaces.
    pub namespace: String,
    /// Empty for collections; also set from `fieldSelector=metadata.name=x` of a list or watch. If it is set, the
    /// request reaches no object of another name.
    pub name: String,
    /// The request path, without the query.
    pub path: String,
    /// Whether the path names a resource.
    pub is_resource: bool,
    /// The label selector of a list, watch or deletecollection, unparsed.
    pub label_selector: String,
    /// The field selector of a list, watch or deletecollection, unparsed.
    pub field_selector: String,
}

impl RequestInfo {
    /// The node whose tunnel this request opens, if it is such a request.
    pub(crate) fn tunnel_node(&self) -> Option<&str> {
        if self.is_resource {
            None
        } else {
            self.path.strip_prefix(api_machinery::tunnel::PATH)?.strip_prefix('/')
        }
    }
}

/// The operation that admission evaluates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A new object, or a subresource that is posted (`binding`, `token`, `eviction`).
    Create,
    /// PUT and PATCH.
    Update,
    /// A deletion, graceful or not.
    Delete,
    /// A connection to a pod, node or service.
    Connect,
}

impl Operation {
    /// The operation's name in an AdmissionReview.
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Create => "CREATE",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
            Operation::Connect => "CONNECT",
        }
    }
}

/// A write as admission plugins see it.
pub struct AdmissionRequest<'a> {
    /// The operation.
    pub operation: Operation,
    /// The request. `info.name` may be empty on create; the object then has its final name already.
    pub info: &'a RequestInfo,
    /// The requesting user.
    pub user: &'a UserInfo,
    /// The catalog entry of `info.resource`, for subresources that of the parent.
    pub resource: &'a Resource,
    /// The object as it would be stored (for a posted subresource: the posted body); `None` for deletions.
    pub object: Option<&'a mut Value>,
    /// The stored object before an update or deletion. If the write leaves its kind's section unchanged, both objects may
    /// have only the `kept` fields of that.
    pub old: Option<&'a Value>,
    /// Nothing will be stored.
    pub dry_run: bool,
    /// The `CreateOptions`, `UpdateOptions` or `DeleteOptions` of the request.
    pub options: &'a Value,
}

/// Objects that are decoded lazily. The upper bound of `size_hint` is the number of remaining candidates.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Arc<Value>, ApiError>> + Send + 'a>;

/// The key of an object (`namespace/name` or `name`), and its value unless it is deleted or unreadable.
pub type ChangedObject = (Box<str>, Option<Arc<Value>>);

/// Reads stored objects from the watch cache.
///
/// Groups are empty for core, namespaces empty for cluster-scoped objects. Values carry their
/// `metadata.resourceVersion`, `apiVersion` and `kind`, and no `metadata.managedFields`.
#[async_trait]
pub trait Lookup: Send + Sync {
    /// Gets one object. "Not found" is never stale: a miss waits until the cache has caught up with the store
    /// and retries. A hit may be older than the newest write by another request still in flight.
    async fn get(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError>;

    /// All objects of a resource, or those of one namespace, in key order. Fails if one of them is unreadable.
    async fn list(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<Value>>, ApiError>;

    /// Like [`Lookup::list`], but decodes one object at a time, and may omit those whose JSON does not contain `text`.
    /// Only callers to whom fewer objects never permit more may skip the errors of unreadable ones.
    async fn scan<'a>(
        &'a self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
        _text: &'a str,
    ) -> Result<Scan<'a>, ApiError> {
        Ok(Box::new(self.list(group, plural, namespace).await?.into_iter().map(Ok)))
    }

    /// The pods on a node, of one namespace or, if that is empty, of all, as [`Lookup::scan`] yields them.
    async fn pods_on<'a>(
        &'a self,
        node: &'a str,
        namespace: &str,
        text: &'a str,
    ) -> Result<Scan<'a>, ApiError> {
        let pods = self.scan("", "pods", Some(namespace).filter(|name| !name.is_empty()), text).await?;
        Ok(Box::new(pods.filter(move |pod| {
            pod.as_ref().is_ok_and(|pod| crate::types::references::node_name(pod) == node)
        })))
    }

    /// The readable objects of a namespace that have a label.
    async fn list_by_label(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        key: &str,
        value: &str,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        let objects = self.scan(group, plural, Some(namespace), "").await?.flatten();
        Ok(objects.filter(|object| api_machinery::meta::label(object, key) == Some(value)).collect())
    }

    /// The objects that changed after a revision, as they are now; `None` if that is not known.
    fn changes(&self, _group: &str, _plural: &str, _after: u64) -> Option<Vec<ChangedObject>> {
        None
    }

    /// The revision of a cached object, without decoding it; `None` if that is not known.
    fn revision_of(&self, _group: &str, _plural: &str, _namespace: &str, _name: &str) -> Option<u64> {
        None
    }

    /// A label of a node, as [`Lookup::get`] would find it.
    async fn node_label(&self, node: &str, label: &str) -> Result<Option<String>, ApiError> {
        let node = self.get("", "nodes", "", node).await?;
        Ok(node.and_then(|node| api_machinery::meta::label(&node, label).map(str::to_owned)))
    }

    /// The resource that serves a kind; `None` if that is not known.
    fn resource_of(&self, _api_version: &str, _kind: &str) -> Option<Arc<Resource>> {
        None
    }

    /// The revision of the latest cached change to this resource. It never waits, so callers use it to invalidate what
    /// they compiled from `list`.
    fn changed_at(&self, group: &str, plural: &str) -> u64;

    /// Waits until the cache holds everything that was committed before the call.
    async fn wait_until_fresh(&self) -> Result<(), ApiError>;
}

/// The address that a connection comes from. Set by the listener only, as an extension of the request.
#[derive(Clone, Copy, Debug)]
pub struct PeerAddress(pub std::net::SocketAddr);

/// The connection comes from this machine. Set by the listener only.
#[derive(Clone, Copy, Debug)]
pub struct LocalConnection;

/// The client proved possession of a certificate that does not chain to the client CA. Set by the listener only. Without
/// other credentials such a request is refused and not anonymous.
#[derive(Clone, Copy, Debug)]
pub struct UntrustedCertificate;

/// The user name of a request without credentials.
pub const ANONYMOUS: &str = "system:anonymous";

/// The identity of an in-process client. No socket can set it: the type has no constructor outside this crate, and
/// the listener starts every request with empty extensions.
#[derive(Clone, Debug)]
pub struct InProcessUser(pub(crate) UserInfo);

impl InProcessUser {
    /// The user that the client acts as.
    pub fn user(&self) -> &UserInfo {
        &self.0
    }
}

/// Where a request's identity comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A component of this process.
    InProcess,
    /// A client with the user's own credentials.
    Remote,
    /// A client that acts as another user.
    Impersonator,
}

/// The decision of the authorizers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed.
    Allow,
    /// No authorizer allows it; the text is upstream's explanation, or empty.
    Deny(String),
}

/// The maximum number of requests in flight, by class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Whether API Priority and Fairness shares [`Limits::seats`] among all requests but streams, in place of the classes.
    pub priority_and_fairness: bool,
    /// Reads by users.
    pub readonly: usize,
    /// Writes by users.
    pub mutating: usize,
    /// Requests of nodes and of the cluster's own components.
    pub system: usize,
    /// Node leases, and nothing else.
    pub leases: usize,
    /// Logs and connections to pods, Services and nodes.
    pub streams: usize,
}

impl Limits {
    /// More requests than a server can hold in flight.
    pub const UNLIMITED: usize = 1 << 24;

    /// The sum of the limits on reads and writes. As upstream, one that is turned off adds nothing.
    pub fn seats(self) -> u32 {
        let limited = [self.readonly, self.mutating].into_iter().filter(|limit| *limit < Limits::UNLIMITED);
        limited.reduce(|sum, limit| sum + limit).unwrap_or(Limits::UNLIMITED) as u32
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            priority_and_fairness: true,
            readonly: 400,
            mutating: 200,
            system: 400,
            leases: 200,
            streams: 1000,
        }
    }
}

/// Counts a request against its in-flight limit until dropped.
pub struct Permit(#[expect(dead_code, reason = "held for its Drop")] Option<Box<dyn Send + Sync>>);

impl Permit {
    /// A permit that releases `held` when it is dropped.
    pub fn holding(held: impl Send + Sync + 'static) -> Permit {
        Permit(Some(Box::new(held)))
    }

    /// A permit that holds nothing.
    pub fn free() -> Permit {
        Permit(None)
    }
}

/// The checks in front of the registry (authentication, authorization, admission), and the reviews and
/// tokens that use the same state.
#[async_trait]
pub trait Gate: Send + Sync {
    /// Identifies the user of a network request. No credentials mean `system:anonymous`; invalid ones are a 401.
    async fn authenticate(
        &self,
        request: &http::request::Parts,
        info: &RequestInfo,
    ) -> Result<UserInfo, ApiError>;

    /// The limits that flow control applies, if any.
    fn limits(&self) -> Option<Limits> {
        None
    }

    /// Whether an admission plugin runs that is not part of the gate: quotas, webhooks and policies.
    fn runs_plugin(&self, _name: &str) -> bool {
        true
    }

    /// What the server presents to the webhooks of an admission plugin.
    fn webhook_credentials(&self, _plugin: &str) -> Option<&http_client::CredentialsFile> {
        None
    }

    /// What responds in place of admission webhooks.
    fn webhook_stand_in(&self) -> Option<&dyn crate::types::webhook_stand_in::WebhookStandIn> {
        None
    }

    /// What Pod Security does in a namespace without a level of its own.
    fn pod_security_defaults(&self) -> pki::access::PodSecurityDefaults {
        pki::access::PodSecurityDefaults::default()
    }

    /// What may be consumed only in namespaces with a quota for it.
    fn limited_resources(&self) -> &[LimitedResource] {
        &[]
    }

    /// Whether `user` may do this.
    async fn authorize(&self, user: &UserInfo, info: &RequestInfo) -> Result<Decision, ApiError>;

    /// Whether roles and bindings are enough to tell that a request is allowed.
    fn follows_rbac(&self) -> bool {
        false
    }

    /// Whether admission reads the pod template of this update, although the update leaves it unchanged.
    async fn reads_template(&self, _info: &RequestInfo) -> bool {
        false
    }

    /// Mutating admission, in order. Warnings are sent to the client.
    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<Vec<String>, ApiError>;

    /// Validating admission, after the object was validated against its schema and rules.
    async fn validate(&self, request: &AdmissionRequest<'_>) -> Result<Vec<String>, ApiError>;

    /// Fills in the `status` of a review (`TokenReview`, `SubjectAccessReview`, ...), which is then returned.
    async fn review(
        &self,
        user: &UserInfo,
        resource: &Resource,
        namespace: &str,
        object: &mut Value,
    ) -> Result<(), ApiError>;

    /// Handles `serviceaccounts/NAME/token`: fills in the status of a `TokenRequest` for a stored service account.
    async fn issue_token(
        &self,
        user: &UserInfo,
        account: &Value,
        request: &mut Value,
    ) -> Result<(), ApiError>;

    /// The audiences of a token whose request names none.
    fn default_token_audiences(&self) -> &[String];

    /// Waits for the namespace and name of a Secret whose legacy token was just used.
    async fn next_used_token_secret(&self) -> (String, String) {
        std::future::pending().await
    }

    /// The bootstrap roles, bindings and priority classes. Missing ones are created at each start; [`Gate::reconcile`]
    /// updates existing ones.
    fn bootstrap_objects(&self) -> Vec<Value>;

    /// The updated form of an existing bootstrap object, or `None` to leave it unchanged.
    fn reconcile(&self, wanted: &Value, existing: &Value) -> Option<Value>;

    /// The public keys of service account tokens as a JWKS document, for `/openid/v1/jwks`.
    fn jwks(&self) -> Value;

    /// The discovery document of the token issuer, for `/.well-known/openid-configuration`.
    fn openid_configuration(&self) -> Value;
}
