//! The built-in admission plugins, one file each. Upstream orders them in `AllOrderedPlugins`.
//!
//! Plugins read other objects through `Lookup` and modify only the object being admitted.

mod always_pull_images;
pub mod authority;
pub mod certificates;
mod claim_resize;
mod cron_job_time_zone;
mod default_ingress_class;
mod default_storage_class;
mod default_toleration_seconds;
mod deny_external_ips;
pub mod devices;
mod event_rate_limit;
mod extended_resource_toleration;
mod limit_ranger;
mod namespace_lifecycle;
mod node_release;
mod node_restriction;
mod owner_references;
mod pod_node_selector;
mod pod_resize;
pub(crate) mod pod_security;
mod priority;
mod runtime_class;
mod service_account;
pub mod settings;
#[cfg(test)]
mod settings_tests;
mod storage_object_in_use;
mod taint_nodes_by_condition;
mod timer;
mod token_audience;
pub mod topology_labels;

use std::fmt::Display;
use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::Value;

use self::settings::AdmissionSettings;
use self::timer::PluginTimer;
use crate::auth::authz::Authorizer;
use crate::types::metrics::AdmissionPhase;
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo, Scan};

/// Upstream's names of the plugins that run unless they are disabled, here or in another stage.
pub const PLUGINS: [&str; 25] = [
    "CertificateApproval",
    "CertificateSigning",
    "CertificateSubjectRestriction",
    "ClusterTrustBundleAttest",
    "DefaultIngressClass",
    "DefaultStorageClass",
    "DefaultTolerationSeconds",
    "LimitRanger",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "NamespaceLifecycle",
    "NodeDeclaredFeatureValidator",
    "NodeRestriction",
    "PersistentVolumeClaimResize",
    "PodResizeValidator",
    "PodSecurity",
    "PodTopologyLabels",
    "Priority",
    "ResourceQuota",
    "RuntimeClass",
    "ServiceAccount",
    "StorageObjectInUseProtection",
    "TaintNodesByCondition",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
];

pub struct Admission {
    pub lookup: Arc<dyn Lookup>,
    /// For the explicit grants of nodes.
    pub authorizer: Arc<Authorizer>,
    /// For the names of token volumes.
    pub entropy: Entropy,
    pub clock: Clock,
    pub settings: Arc<AdmissionSettings>,
}

impl Admission {
    /// Creates the series that are reported before any request.
    pub fn initialize_metrics(&self) {
        if self.settings.runs("PodSecurity") {
            pod_security::initialize_metrics();
        }
    }

    /// Whether a plugin reads the pod template of an update that leaves it unchanged.
    pub async fn reads_template(&self, info: &RequestInfo) -> bool {
        self.settings.runs("PodSecurity")
            && pod_security::reads_template(&*self.lookup, &self.settings.pod_security, info).await
    }

    /// Mutating admission, and what is decided before anything is validated.
    pub async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
        let lookup = &*self.lookup;
        let settings = &*self.settings;
        let mut timer = PluginTimer::new(request, AdmissionPhase::Mutating);

        if settings.runs("NamespaceLifecycle") {
            timer.checked("NamespaceLifecycle", namespace_lifecycle::admit(lookup, request).await)?;
        }
        if settings.runs("LimitRanger") {
            timer.checked("LimitRanger", limit_ranger::admit(lookup, request).await)?;
        }
        if settings.runs("ServiceAccount") {
            timer.checked("ServiceAccount", service_account::admit(lookup, &self.entropy, request).await)?;
        }
        if settings.runs("NodeRestriction") {
            timer.checked(
                "NodeRestriction",
                node_restriction::admit(lookup, &self.authorizer, request).await,
            )?;
        }
        if settings.runs("TaintNodesByCondition") {
            taint_nodes_by_condition::admit(request);
            timer.ran("TaintNodesByCondition");
        }
        if settings.runs("AlwaysPullImages") {
            always_pull_images::admit(request);
            timer.ran("AlwaysPullImages");
        }
        if settings.runs("PodNodeSelector") {
            timer.checked(
                "PodNodeSelector",
                pod_node_selector::admit(lookup, &settings.node_selectors, request).await,
            )?;
        }
        if settings.runs("Priority") {
            timer.checked("Priority", priority::admit(lookup, request).await)?;
        }
        if settings.runs("DefaultTolerationSeconds") {
            default_toleration_seconds::admit(settings.toleration_seconds, request);
            timer.ran("DefaultTolerationSeconds");
        }
        if settings.runs("ExtendedResourceToleration") {
            extended_resource_toleration::admit(request);
            timer.ran("ExtendedResourceToleration");
        }
        if settings.runs("PodTopologyLabels") {
            timer.checked("PodTopologyLabels", topology_labels::admit(lookup, request).await)?;
        }
        if settings.runs("DefaultStorageClass") {
            timer.checked("DefaultStorageClass", default_storage_class::admit(lookup, request).await)?;
        }
        if settings.runs("StorageObjectInUseProtection") {
            storage_object_in_use::admit(request);
            timer.ran("StorageObjectInUseProtection");
        }
        if settings.runs("RuntimeClass") {
            timer.checked("RuntimeClass", runtime_class::admit(lookup, request).await)?;
        }
        certificates::admit(&self.clock, request);
        if settings.runs("DefaultIngressClass") {
            timer.checked("DefaultIngressClass", default_ingress_class::admit(lookup, request).await)?;
        }
        devices::admit(&self.clock, request);
        node_release::admit(request)?;
        authority::admit(lookup, &self.authorizer, request).await?;

        Ok(Vec::new())
    }

    pub async fn validate(&self, request: &AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
        let lookup = &*self.lookup;
        let settings = &*self.settings;
        let mut timer = PluginTimer::new(request, AdmissionPhase::Validating);

        if settings.runs("LimitRanger") {
            timer.checked("LimitRanger", limit_ranger::validate(lookup, request).await)?;
        }
        if settings.runs("ServiceAccount") {
            timer.checked("ServiceAccount", service_account::validate(lookup, request).await)?;
        }
        if settings.runs("AlwaysPullImages") {
            timer.checked("AlwaysPullImages", always_pull_images::validate(request))?;
        }

        let mut warnings = Vec::new();
        if settings.runs("PodSecurity") {
            warnings = timer.checked(
                "PodSecurity",
                pod_security::validate(lookup, &settings.pod_security, request).await,
            )?;
        }
        if settings.runs("PodNodeSelector") {
            timer.checked(
                "PodNodeSelector",
                pod_node_selector::validate(lookup, &settings.node_selectors, request).await,
            )?;
        }
        if settings.runs("EventRateLimit") {
            timer.checked(
                "EventRateLimit",
                event_rate_limit::validate(&settings.event_limits, self.clock.now(), request),
            )?;
        }
        if settings.runs("DenyServiceExternalIPs") {
            timer.checked("DenyServiceExternalIPs", deny_external_ips::validate(request))?;
        }
        if settings.runs("Priority") {
            timer.checked("Priority", priority::validate(lookup, request).await)?;
        }
        if settings.runs("OwnerReferencesPermissionEnforcement") {
            timer.checked(
                "OwnerReferencesPermissionEnforcement",
                owner_references::validate(lookup, &self.authorizer, request).await,
            )?;
        }
        if settings.runs("PersistentVolumeClaimResize") {
            timer.checked("PersistentVolumeClaimResize", claim_resize::validate(lookup, request).await)?;
        }
        if settings.runs("RuntimeClass") {
            timer.checked("RuntimeClass", runtime_class::validate(lookup, request).await)?;
        }
        if settings.runs("NodeDeclaredFeatureValidator") {
            timer.checked(
                "NodeDeclaredFeatureValidator",
                pod_resize::validate_features(lookup, request).await,
            )?;
        }
        if settings.runs("PodResizeValidator") {
            timer.checked("PodResizeValidator", pod_resize::validate_capacity(lookup, request).await)?;
        }

        authority::validate(lookup, &self.authorizer, request).await?;
        warnings.extend(cron_job_time_zone::warn(settings.host_time_zone.as_deref(), request));
        Ok(warnings)
    }
}

fn is_core_resource(request: &AdmissionRequest<'_>, plural: &str, subresource: &str) -> bool {
    request.resource.group.is_empty()
        && request.resource.plural == plural
        && request.info.subresource == subresource
}

/// The name of the object. It is empty while the name is still to be generated.
fn object_name<'a>(request: &'a AdmissionRequest<'_>) -> &'a str {
    if !request.info.name.is_empty() {
        return &request.info.name;
    }
    request.object.as_deref().map_or("", meta::name)
}

fn forbidden(request: &AdmissionRequest<'_>, why: impl Display) -> ApiError {
    // Only messages call an object by its `generateName`. No decision may.
    let candidates = [object_name(request), request.object.as_deref().map_or("", meta::generate_name)];
    let name = candidates.into_iter().find(|name| !name.is_empty()).unwrap_or("Unknown");
    ApiError::forbidden(&request.resource.group, &request.resource.plural, name, why)
}

/// The new object, if the request creates one of this core resource.
fn object_to_create<'a>(request: &'a mut AdmissionRequest<'_>, plural: &str) -> Option<&'a mut Value> {
    if request.operation != Operation::Create || !is_core_resource(request, plural, "") {
        return None;
    }
    request.object.as_deref_mut()
}

/// The newest class that one of these annotations marks as default. Ties go to the first by name, as in upstream's
/// `GetDefaultClass`.
fn newest_default(classes: Scan<'_>, annotations: &[&str]) -> Option<Arc<Value>> {
    let is_marked =
        |class: &Value| annotations.iter().any(|key| meta::annotation(class, key) == Some("true"));
    classes.flatten().filter(|class| is_marked(class)).max_by(|a, b| {
        let by_age = meta::creation_timestamp(a).cmp(&meta::creation_timestamp(b));
        by_age.then_with(|| meta::name(b).cmp(meta::name(a)))
    })
}

/// The list at a field, created if missing; `None` if the field has another type.
fn list_mut<'a>(object: &'a mut Value, field: &str) -> Option<&'a mut Vec<Value>> {
    let list = object.as_object_mut()?.entry(field).or_insert_with(|| Value::Array(Vec::new()));
    if list.is_null() {
        *list = Value::Array(Vec::new());
    }
    list.as_array_mut()
}

#[cfg(test)]
mod tests {
    use super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;
    use serde_json::json;

    fn pod() -> Value {
        json!({"metadata": {"name": "p"}, "spec": {
            "serviceAccountName": "x", "priorityClassName": "high", "runtimeClassName": "vm", "hostNetwork": true,
            "overhead": {"cpu": "1"},
            "containers": [{"name": "c", "resources": {"limits": {"cpu": "2"}}, "envFrom": [{"secretRef": {"name": "s"}}]}],
        }})
    }

    /// The error for a pod that every plugin rejects, given these objects.
    async fn outcome(objects: &[(&str, &str, Value)], validating: bool) -> String {
        let lookup = Objects::of(objects);
        let authorizer = Arc::new(Authorizer::new(lookup.clone()));
        let admission = Admission {
            lookup,
            authorizer,
            entropy: Entropy::seeded(1),
            clock: Clock::system(),
            settings: Arc::default(),
        };
        let kind = resource("", "Pod", "pods", Scope::Namespaced);
        let mut write = Write::new(Operation::Create, kind, "a", Some(pod()), None);
        let response = if validating {
            admission.validate(&write.request()).await
        } else {
            admission.admit(&mut write.request()).await
        };
        response.err().map(|error| error.message().to_owned()).unwrap_or_default()
    }

    #[tokio::test(start_paused = true)]
    async fn plugins_run_in_upstreams_order() {
        let named = |name: &str| json!({"name": name, "namespace": "a"});
        let level = json!({"name": "a", "labels": {"pod-security.kubernetes.io/enforce": "baseline"}});
        let held = json!({"name": "x", "namespace": "a", "annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}});
        let namespace = ("", "namespaces", json!({"metadata": {"name": "a"}}));
        let account = ("", "serviceaccounts", json!({"metadata": named("x")}));
        let class =
            ("scheduling.k8s.io", "priorityclasses", json!({"metadata": {"name": "high"}, "value": 1}));
        let runtime = ("node.k8s.io", "runtimeclasses", json!({"metadata": {"name": "vm"}}));
        let mutating = [
            ("namespaces \"a\" not found", namespace.clone()),
            ("service account a/x", account.clone()),
            ("no PriorityClass with name high", class),
            ("RuntimeClass \"vm\" not found", runtime.clone()),
        ];
        let mut there = Vec::new();
        for (want, fixed) in mutating {
            let found = outcome(&there, false).await;
            assert!(found.contains(want), "{found} instead of {want}");
            there.push(fixed);
        }
        assert_eq!(outcome(&there, false).await, "");
        let range =
            json!({"metadata": named("r"), "spec": {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}});
        // The rejection of each plugin, in order; each is reached only when the earlier ones pass.
        let validating = [
            ("maximum cpu usage", ("", "limitranges", range)),
            ("service account x does not reference", ("", "serviceaccounts", json!({"metadata": held}))),
            ("violates PodSecurity \"baseline:latest\"", ("", "namespaces", json!({"metadata": level}))),
            ("Pod Overhead set without", runtime),
        ];
        for first in 0..validating.len() {
            let mut there: Vec<_> = validating[first..].iter().map(|(_, object)| object.clone()).collect();
            there.extend([namespace.clone(), account.clone()]);
            let found = outcome(&there, true).await;
            let want = validating[first].0;
            assert!(found.contains(want), "{found} instead of {want}");
        }
    }
}

#[cfg(test)]
pub(crate) mod testing {
    //! A lookup over a list of objects, and requests about them.

    use super::*;
    use crate::types::{RequestInfo, UserInfo};
    use api_machinery::resource::{Resource, Rules, Scope, Storage, Subresources, Verbs};
    use async_trait::async_trait;
    use std::sync::Mutex;

    /// Objects by group, plural, namespace and name.
    #[derive(Default)]
    pub struct Objects(pub Mutex<Vec<(String, String, Arc<Value>)>>);

    impl Objects {
        pub fn of(objects: &[(&str, &str, Value)]) -> Arc<Objects> {
            let all = objects.iter().map(|(group, plural, object)| {
                ((*group).to_owned(), (*plural).to_owned(), Arc::new(object.clone()))
            });
            Arc::new(Objects(Mutex::new(all.collect())))
        }
    }

    #[async_trait]
    impl Lookup for Objects {
        async fn get(
            &self,
            group: &str,
            plural: &str,
            namespace: &str,
            name: &str,
        ) -> Result<Option<Arc<Value>>, ApiError> {
            let found = self.list(group, plural, Some(namespace)).await?;
            Ok(found.into_iter().find(|object| meta::name(object) == name))
        }

        async fn list(
            &self,
            group: &str,
            plural: &str,
            namespace: Option<&str>,
        ) -> Result<Vec<Arc<Value>>, ApiError> {
            let all = self.0.lock().expect("no test panicked");
            let of = all.iter().filter(|(g, p, object)| {
                g == group
                    && p == plural
                    && namespace.is_none_or(|namespace| meta::namespace(object) == namespace)
            });
            Ok(of.map(|(_, _, object)| object.clone()).collect())
        }

        fn changed_at(&self, group: &str, plural: &str) -> u64 {
            let all = self.0.lock().expect("no test panicked");
            all.iter().filter(|(g, p, _)| g == group && p == plural).count() as u64
        }

        async fn wait_until_fresh(&self) -> Result<(), ApiError> {
            Ok(())
        }
    }

    /// A catalog entry with a name and nothing else.
    pub fn resource(group: &'static str, kind: &'static str, plural: &'static str, scope: Scope) -> Resource {
        Resource {
            group: group.into(),
            version: "v1".into(),
            kind: kind.into(),
            list_kind: format!("{kind}List").into(),
            plural: plural.into(),
            singular: kind.to_ascii_lowercase().into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            scope,
            verbs: Verbs::ALL,
            storage: Storage::Stored,
            subresources: Subresources::default(),
            has_generation: false,
            columns: Vec::new(),
            selectable: Vec::new(),
            schema: api_machinery::schema::SchemaRef::any(),
            definition: "".into(),
            rules: Rules::default(),
            priority: 0,
            deprecation: None,
            view_of: None,
            defined: None,
        }
    }

    pub struct Write {
        pub resource: Resource,
        pub info: RequestInfo,
        pub user: UserInfo,
        pub operation: Operation,
        pub object: Option<Value>,
        pub old: Option<Value>,
    }

    impl Write {
        pub fn new(
            operation: Operation,
            resource: Resource,
            namespace: &str,
            object: Option<Value>,
            old: Option<Value>,
        ) -> Write {
            let name = old
                .as_ref()
                .or(object.as_ref())
                .map(|object| meta::name(object).to_owned())
                .unwrap_or_default();
            let info = RequestInfo {
                resource: resource.plural.to_string(),
                api_group: resource.group.to_string(),
                namespace: namespace.to_owned(),
                name: if operation == Operation::Create { String::new() } else { name },
                is_resource: true,
                ..RequestInfo::default()
            };
            Write {
                resource,
                info,
                user: UserInfo::new("u", &["system:authenticated"]),
                operation,
                object,
                old,
            }
        }

        pub fn by(mut self, user: UserInfo) -> Write {
            self.user = user;
            self
        }

        pub fn to(mut self, subresource: &str, name: &str) -> Write {
            self.info.subresource = subresource.to_owned();
            self.info.name = name.to_owned();
            self
        }

        pub fn request(&mut self) -> AdmissionRequest<'_> {
            AdmissionRequest {
                operation: self.operation,
                info: &self.info,
                user: &self.user,
                resource: &self.resource,
                object: self.object.as_mut(),
                old: self.old.as_ref(),
                dry_run: false,
                options: &Value::Null,
            }
        }
    }
}
