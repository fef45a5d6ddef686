//! The core group, `v1`. Each resource's rules are in the module of its name.

mod component;
mod config;
mod endpoints;
pub(crate) mod event;
mod namespace;
mod node;
pub(crate) mod pod;
mod quota;
pub(crate) mod service;
mod volume;

use std::sync::Arc;

use api_machinery::resource::{Cell, Resource, Rules, Scope, Subresources, Verb, Verbs};
use api_machinery::schema::Arena;

use crate::entry::{
    GroupVersion, GroupVersionKind, column, columns, columns_reading, computed, created_at_columns,
    selectable, selectable_flag, subresource, texts, with_status,
};

pub(crate) use endpoints::validate_endpoint_ip;
pub(crate) use volume::{
    mirror_data_source, pvc_defaults, validate_driver_name, validate_inline_volume, validate_pvc_spec,
};

const GET: Verbs = Verbs::of(&[Verb::Get]);
const CONNECT: Verbs = Verbs::of(&[Verb::Create, Verb::Get]);
const PROXY: Verbs = Verbs::of(&[Verb::Create, Verb::Delete, Verb::Get, Verb::Patch, Verb::Update]);

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let v1 = GroupVersion { arena, group: "", version: "v1", package: "io.k8s.api.core.v1" };
    vec![
        binding_resource(&v1),
        component_status_resource(&v1),
        endpoints_resource(&v1),
        event_resource(&v1),
        limit_range_resource(&v1),
        namespace_resource(&v1),
        node_resource(&v1),
        config_map_resource(&v1),
        secret_resource(&v1),
        service_account_resource(&v1),
        pvc_resource(&v1),
        persistent_volume_resource(&v1),
        pod_resource(&v1),
        pod_template_resource(&v1),
        resource_quota_resource(&v1),
        service_resource(&v1),
    ]
}

fn binding_resource(v1: &GroupVersion) -> Resource {
    Resource {
        verbs: Verbs::CREATE,
        storage: api_machinery::resource::Storage::Review,
        rules: Rules { validate: pod::binding::validate, prepare_create: |_| {}, ..Rules::default() },
        ..v1.kind("Binding", "bindings")
    }
}

fn component_status_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["cs"]),
        scope: Scope::Cluster,
        deprecation: Some("v1 ComponentStatus is deprecated in v1.19+"),
        columns: columns_reading(
            &["conditions"],
            &[
                column("Status", "string", computed(component::health)),
                column(
                    "Message",
                    "string",
                    computed(|status, _| component::condition_field_cell(status, "message")),
                ),
                column(
                    "Error",
                    "string",
                    computed(|status, _| component::condition_field_cell(status, "error")),
                ),
            ],
        ),
        ..v1.computed("ComponentStatus", "componentstatuses")
    }
}

fn endpoints_resource(v1: &GroupVersion) -> Resource {
    Resource {
        deprecation: Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        short_names: texts(&["ep"]),
        singular: "endpoints".into(),
        columns: columns_reading(
            &["subsets.addresses.ip", "subsets.ports.port"],
            &[
                column("Endpoints", "string", computed(endpoints::summary)),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            default: endpoints::default,
            validate: endpoints::validate,
            allow_create_on_update: true,
            ..Rules::default()
        },
        ..v1.kind("Endpoints", "endpoints")
    }
}

fn event_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["ev"]),
        columns: event::table(),
        selectable: event::selectable(),
        rules: Rules {
            validate: event::validate,
            validate_create: event::validate_create,
            validate_update: event::validate_update,
            // Events are named after their object, which may be a ClusterRole with colons in its name.
            name: api_machinery::names::path_segment_name,
            allow_create_on_update: true,
            ..Rules::default()
        },
        ..v1.kind("Event", "events")
    }
}

fn limit_range_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["limits"]),
        columns: created_at_columns(),
        rules: Rules {
            default: quota::limit_range_defaults,
            validate: quota::validate_limit_range,
            derive: &quota::LIMIT_RANGE_NAME,
            allow_create_on_update: true,
            ..Rules::default()
        },
        ..v1.kind("LimitRange", "limitranges")
    }
}

fn namespace_resource(v1: &GroupVersion) -> Resource {
    let verbs = [Verb::Create, Verb::Delete, Verb::Get, Verb::List, Verb::Patch, Verb::Update, Verb::Watch];
    Resource {
        short_names: texts(&["ns"]),
        scope: Scope::Cluster,
        verbs: Verbs::of(&verbs),
        subresources: Subresources {
            others: vec![subresource(
                "finalize",
                GroupVersionKind::core("Namespace"),
                Verbs::of(&[Verb::Update]),
            )],
            ..with_status()
        },
        columns: columns(&[
            column("Status", "string", Cell::Path(".status.phase".into())),
            column("Age", "string", Cell::Age),
        ]),
        selectable: selectable(&["status.phase"]),
        rules: Rules {
            default: namespace::default,
            validate: namespace::validate,
            validate_status_update: namespace::validate_status_update,
            prepare_create: namespace::prepare_create,
            prepare_update: namespace::prepare_update,
            prepare_status: namespace::prepare_status,
            parts: &[namespace::FINALIZE],
            name: api_machinery::names::dns_label_name,
            ..Rules::default()
        },
        ..v1.kind("Namespace", "namespaces")
    }
}

fn node_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["no"]),
        scope: Scope::Cluster,
        subresources: Subresources {
            others: vec![subresource("proxy", GroupVersionKind::core("NodeProxyOptions"), PROXY)],
            ..with_status()
        },
        columns: node::table(),
        selectable: vec![selectable_flag("spec.unschedulable")],
        rules: Rules {
            default: node::default,
            validate: node::validate,
            validate_update: node::validate_update,
            validate_status_update: node::validate_status_update,
            // A kubelet registers with its status.
            prepare_create: |_| {},
            derive: &node::DERIVED,
            ..Rules::default()
        },
        ..v1.kind("Node", "nodes")
    }
}

fn config_map_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["cm"]),
        columns: columns_reading(
            &["binaryData.*", "data.*"],
            &[
                column("Data", "string", computed(config::config_map_size)),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate: config::validate_config_map,
            validate_update: config::validate_config_map_update,
            prepare_create: |_| {},
            prepare_update: |_, _| {},
            ..Rules::default()
        },
        ..v1.kind("ConfigMap", "configmaps")
    }
}

fn secret_resource(v1: &GroupVersion) -> Resource {
    Resource {
        columns: columns_reading(
            &["data.*"],
            &[
                column("Type", "string", Cell::Path(".type".into())),
                column("Data", "string", computed(config::secret_size)),
                column("Age", "string", Cell::Age),
            ],
        ),
        selectable: selectable(&["type"]),
        rules: Rules {
            default: config::secret_defaults,
            validate: config::validate_secret,
            validate_update: config::validate_secret_update,
            prepare_create: |_| {},
            prepare_update: |_, _| {},
            ..Rules::default()
        },
        ..v1.kind("Secret", "secrets")
    }
}

fn service_account_resource(v1: &GroupVersion) -> Resource {
    let token = GroupVersionKind { group: "authentication.k8s.io", version: "v1", kind: "TokenRequest" };
    Resource {
        short_names: texts(&["sa"]),
        subresources: Subresources {
            others: vec![subresource("token", token, Verbs::CREATE)],
            ..Subresources::default()
        },
        columns: columns_reading(
            &["secrets"],
            &[
                column("Secrets", "string", computed(config::service_account_secrets)),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            prepare_create: config::keep_secret_names,
            prepare_update: |new, _| config::keep_secret_names(new),
            ..Rules::default()
        },
        ..v1.kind("ServiceAccount", "serviceaccounts")
    }
}

fn pvc_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["pvc"]),
        subresources: with_status(),
        columns: volume::pvc_table(),
        rules: Rules {
            default: volume::pvc_defaults,
            validate: volume::validate_pvc,
            validate_update: volume::validate_pvc_update,
            validate_status_update: volume::validate_pvc_status,
            prepare_create: volume::prepare_pvc_create,
            prepare_update: volume::prepare_pvc_update,
            ..Rules::default()
        },
        ..v1.kind("PersistentVolumeClaim", "persistentvolumeclaims")
    }
}

fn persistent_volume_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["pv"]),
        scope: Scope::Cluster,
        subresources: with_status(),
        columns: volume::volume_table(),
        rules: Rules {
            default: volume::volume_defaults,
            validate: volume::validate_volume,
            validate_update: volume::validate_volume_update,
            prepare_create: volume::prepare_volume_create,
            derive: &volume::PHASE_TRANSITION_TIME,
            ..Rules::default()
        },
        ..v1.kind("PersistentVolume", "persistentvolumes")
    }
}

fn pod_resource(v1: &GroupVersion) -> Resource {
    let others = vec![
        subresource("attach", GroupVersionKind::core("PodAttachOptions"), CONNECT),
        subresource("binding", GroupVersionKind::core("Binding"), Verbs::CREATE),
        subresource("ephemeralcontainers", GroupVersionKind::core("Pod"), Verbs::GET_PATCH_UPDATE),
        subresource(
            "eviction",
            GroupVersionKind { group: "policy", version: "v1", kind: "Eviction" },
            Verbs::CREATE,
        ),
        subresource("exec", GroupVersionKind::core("PodExecOptions"), CONNECT),
        subresource("log", GroupVersionKind::core("Pod"), GET),
        subresource("portforward", GroupVersionKind::core("PodPortForwardOptions"), CONNECT),
        subresource("proxy", GroupVersionKind::core("PodProxyOptions"), PROXY),
        subresource("resize", GroupVersionKind::core("Pod"), Verbs::GET_PATCH_UPDATE),
    ];

    Resource {
        short_names: texts(&["po"]),
        categories: texts(&["all"]),
        subresources: Subresources { others, ..with_status() },
        has_generation: true,
        columns: pod::columns::table(),
        selectable: pod::selectable(),
        rules: pod::rules(),
        ..v1.kind("Pod", "pods")
    }
}

fn pod_template_resource(v1: &GroupVersion) -> Resource {
    Resource {
        has_generation: true,
        columns: columns_reading(
            &["template.metadata.labels", "template.spec.containers.image", "template.spec.containers.name"],
            &[
                column(
                    "Containers",
                    "string",
                    computed(|object, _| crate::print::container_names(&object["template"]["spec"])),
                ),
                column(
                    "Images",
                    "string",
                    computed(|object, _| crate::print::images(&object["template"]["spec"])),
                ),
                column(
                    "Pod Labels",
                    "string",
                    computed(|object, _| crate::print::labels(&object["template"]["metadata"]["labels"])),
                ),
            ],
        ),
        rules: Rules {
            default: |object| {
                if let Some(template) = crate::fill::object_at(object, &["template"]) {
                    pod::defaults::template(template);
                }
            },
            validate: |object, errors| {
                let root = crate::at::At::root(object);
                pod::validate::template(&root.get("template"), errors);
            },
            ..Rules::default()
        },
        ..v1.kind("PodTemplate", "podtemplates")
    }
}

fn resource_quota_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["quota"]),
        subresources: with_status(),
        columns: quota::table(),
        rules: Rules {
            default: quota::quota_defaults,
            validate: quota::validate_quota,
            validate_status_update: quota::validate_quota_status,
            validate_update: quota::validate_quota_update,
            ..Rules::default()
        },
        ..v1.kind("ResourceQuota", "resourcequotas")
    }
}

fn service_resource(v1: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["svc"]),
        categories: texts(&["all"]),
        subresources: Subresources {
            others: vec![subresource("proxy", GroupVersionKind::core("ServiceProxyOptions"), PROXY)],
            ..with_status()
        },
        columns: service::table(),
        selectable: selectable(&["spec.clusterIP", "spec.type"]),
        rules: Rules {
            default: service::default,
            validate: service::validate,
            validate_create: service::source_ranges::validate,
            validate_update: service::validate_update,
            validate_status_update: service::validate_status,
            prepare_create: service::prepare_create,
            prepare_update: service::prepare_update,
            allow_create_on_update: true,
            name: api_machinery::names::dns_label_name,
            ..Rules::default()
        },
        ..v1.kind("Service", "services")
    }
}
