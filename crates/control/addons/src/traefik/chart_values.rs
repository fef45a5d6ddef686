//! Applies the common values of Traefik's Helm chart, which k3s packages, to the objects of Skiff's manifest. Pure.
//!
//! Each step removes the values that it uses, so what remains in the end has no effect and can be reported.

use anyhow::{Context as _, Result};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};

use super::gateway;
use super::image::ImageValues;
use super::value_tree::{
    append, collect_leaves, copy_fields, overlay, override_fields, take, take_bool, take_if, take_list,
    take_listed, take_map, text,
};
use crate::crds::parse_table;

const METRICS_PORT: u16 = 9100;
/// The chart's ConfigMap for `providers.file`, and where it is mounted.
const FILE_PROVIDER: &str = "traefik-file-provider";
const FILE_PROVIDER_DIRECTORY: &str = "/etc/traefik/dynamic";
/// The longest name of a container's port.
const MAX_PORT_NAME: usize = 15;

pub(super) struct Configured {
    pub objects: Vec<Value>,
    /// The PVC of `persistence`, unless it names an existing one.
    pub claim: Option<Value>,
    /// What of the values has no effect.
    pub problems: Vec<String>,
}

struct Builder {
    table: Map<String, Value>,
    values: Value,
    pod: Value,
    container: Value,
    service: Value,
    flags: Vec<String>,
}

/// `gateway_resources` are those that the cluster serves of the Gateway API.
pub(super) fn apply(
    mut objects: Vec<Value>,
    user_values: &Value,
    gateway_resources: &[String],
) -> Result<Configured> {
    let table = parse_table(include_str!("values.yaml"))?;
    let mut values = table["defaults"].clone();
    overlay(&mut values, user_values);

    let class = remove_object(&mut objects, "IngressClass")?;
    let mut workload = remove_object(&mut objects, "Deployment")?;
    let mut pod = workload["spec"]["template"]["spec"].take();
    let container = pod["containers"][0].take();
    let mut builder = Builder {
        values,
        flags: container.array_field("args").iter().map(text).collect(),
        service: remove_object(&mut objects, "Service")?,
        table,
        pod,
        container,
    };

    builder.set_image();
    let claim = builder.add_persistence();
    builder.add_volumes();
    builder.set_metrics();
    builder.set_ports();
    builder.set_flags();
    objects.extend(builder.add_file_provider());
    objects.extend(builder.custom_resources());
    let mut problems = Vec::from_iter(builder.add_gateway_provider(&mut objects, gateway_resources));

    let Builder { table, mut values, mut pod, mut container, mut service, flags } = builder;
    container["args"] = flags.into();
    override_fields(&mut values, &table["container"], &mut container);
    pod["containers"][0] = container;
    append(&mut pod["containers"], take_list(&mut values, "deployment.additionalContainers"));
    override_fields(&mut values, &table["pod"], &mut pod);
    workload["spec"]["template"]["spec"] = pod;

    if let Some(kind) =
        take_if(&mut values, "deployment.kind", |kind| kind == "Deployment" || kind == "DaemonSet")
    {
        workload["kind"] = kind;
    }
    copy_fields(&mut values, &table[meta::kind(&workload)], &mut workload);
    copy_fields(&mut values, &table["workload"], &mut workload);
    objects.push(workload);

    copy_fields(&mut values, &table["service"], &mut service);
    if take_bool(&mut values, "service.enabled") != Some(false) {
        objects.push(service);
    }
    objects.extend(configure_ingress_class(class, &mut values));

    for always_true in ["deployment.enabled", "rbac.enabled"] {
        take_if(&mut values, always_true, |value| value == true);
    }
    let mut unused = Vec::new();
    collect_leaves(&values, "", &mut unused);
    if !unused.is_empty() {
        problems.push(format!("the packaged Traefik uses all values but these: {}", unused.join(", ")));
    }
    Ok(Configured { objects, claim, problems })
}

/// `None` if the values disable it.
fn configure_ingress_class(mut class: Value, values: &mut Value) -> Option<Value> {
    if let Some(is_default) = take_bool(values, "ingressClass.isDefaultClass") {
        meta::set_annotation(
            &mut class,
            "ingressclass.kubernetes.io/is-default-class",
            &is_default.to_string(),
        );
    }
    if take_bool(values, "ingressClass.enabled") == Some(false) { None } else { Some(class) }
}

impl Builder {
    /// Returns why the provider stays off although the values enable it.
    fn add_gateway_provider(&mut self, objects: &mut Vec<Value>, served: &[String]) -> Option<String> {
        let role = objects.iter_mut().find(|object| object["kind"] == "ClusterRole")?;
        let provider = gateway::take_provider(&mut self.values, role)?;

        let problem = gateway::check_crds(served);
        if problem.is_none() {
            self.set_flag("providers.kubernetesgateway", &provider.settings);
            objects.extend(provider.objects);
        }
        problem
    }

    fn set_image(&mut self) {
        let image = ImageValues::take(&mut self.values).apply_to(self.container.str_field("image"));
        self.container["image"] = image.into();
    }

    fn mount(&mut self, mut volume: Value, mount: Value) {
        volume["name"] = mount["name"].clone();
        append(&mut self.pod["volumes"], vec![volume]);
        append(&mut self.container["volumeMounts"], vec![mount]);
    }

    /// Mounts `/data`, and returns the PVC that it needs.
    fn add_persistence(&mut self) -> Option<Value> {
        let values = &mut self.values;
        let mut mount = json!({"name": "data", "mountPath": "/data"});
        copy_fields(
            values,
            &json!({"persistence.name": "name", "persistence.path": "mountPath", "persistence.subPath": "subPath"}),
            &mut mount,
        );

        let mode = take(values, "persistence.accessMode").unwrap_or_else(|| "ReadWriteOnce".into());
        let mut claim = object(
            "v1",
            "PersistentVolumeClaim",
            "traefik",
            json!({"accessModes": [mode], "resources": {"requests": {"storage": "128Mi"}}}),
        );
        copy_fields(values, &self.table["claim"], &mut claim);

        let existing = take(values, "persistence.existingClaim").filter(|name| name != "");
        if take_bool(values, "persistence.enabled") != Some(true) {
            self.mount(json!({"emptyDir": {}}), mount);
            return None;
        }
        let name = existing.as_ref().unwrap_or(&claim["metadata"]["name"]);
        self.mount(json!({"persistentVolumeClaim": {"claimName": name}}), mount);
        existing.is_none().then_some(claim)
    }

    fn add_volumes(&mut self) {
        for volume in take_list(&mut self.values, "volumes") {
            let name = volume.str_field("name");
            let source = if volume["type"] == "secret" {
                json!({"secret": {"secretName": name}})
            } else {
                json!({"configMap": {"name": name}})
            };
            self.mount(
                source,
                json!({"name": name.replace('.', "-"), "mountPath": volume["mountPath"], "readOnly": true}),
            );
        }
        append(&mut self.pod["volumes"], take_list(&mut self.values, "deployment.additionalVolumes"));
        append(&mut self.container["volumeMounts"], take_list(&mut self.values, "additionalVolumeMounts"));

        // Traefik downloads plugins to this directory, however they are configured.
        let storage = json!({"name": "plugins-storage", "mountPath": "/plugins-storage"});
        if !self
            .container
            .array_field("volumeMounts")
            .iter()
            .any(|mount| mount["mountPath"] == storage["mountPath"])
        {
            self.mount(json!({"emptyDir": {}}), storage);
        }
    }

    /// Mounts the dynamic configuration of `providers.file`, and returns its ConfigMap.
    fn add_file_provider(&mut self) -> Option<Value> {
        let is_enabled = take_bool(&mut self.values, "providers.file.enabled") == Some(true);
        let watches = take_bool(&mut self.values, "providers.file.watch") != Some(false);
        if !is_enabled {
            return None;
        }

        // Newer charts take a map, whose JSON is YAML too.
        let content = take_if(&mut self.values, "providers.file.content", |content| {
            content.is_string() || content.is_object()
        });
        self.flags.insert(0, format!("--providers.file.directory={FILE_PROVIDER_DIRECTORY}"));
        self.flags.insert(1, format!("--providers.file.watch={watches}"));
        self.mount(
            json!({"configMap": {"name": FILE_PROVIDER}}),
            json!({"name": "traefik-extra-config", "mountPath": FILE_PROVIDER_DIRECTORY, "readOnly": true}),
        );
        Some(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": FILE_PROVIDER, "namespace": "kube-system"},
            "data": {"config.yml": text(&content.unwrap_or_default())},
        }))
    }

    /// The chart always serves metrics. Here they are served once the values mention them.
    fn set_metrics(&mut self) {
        if self.values["metrics"]["prometheus"].is_object() || self.values["ports"]["metrics"].is_object() {
            take_if(&mut self.values, "metrics.prometheus.enabled", |value| value == true);
            let mut values = json!({"ports": {"metrics": {"port": METRICS_PORT}}});
            overlay(&mut values, &self.values);
            self.values = values;
            if !self.values["ports"]["metrics"]["port"].is_null() {
                self.flags.push("--metrics.prometheus.entrypoint=metrics".to_owned());
            }
        }
    }

    fn set_ports(&mut self) {
        let Some(ports) = self.values["ports"].as_object().cloned() else { return };
        self.container["ports"] = json!([]);
        self.service["spec"]["ports"] = json!([]);

        for (name, mut port) in ports.clone() {
            let prefix = format!("entrypoints.{name}");
            let Some(number) = take(&mut port, "port") else {
                self.remove_flags(&prefix);
                continue;
            };

            let protocol = take(&mut port, "protocol").unwrap_or_else(|| "TCP".into());
            self.set_flag(
                &format!("{prefix}.address"),
                &format!(":{}/{}", text(&number), text(&protocol).to_lowercase()).into(),
            );

            let port_name = name.to_lowercase();
            let mut inner = json!({"name": port_name, "containerPort": number, "protocol": protocol});
            copy_fields(&mut port, &json!({"hostPort": "hostPort", "hostIP": "hostIP"}), &mut inner);
            append(&mut self.container["ports"], vec![inner.clone()]);

            let mut outer =
                json!({"name": port_name, "port": number, "targetPort": port_name, "protocol": protocol});
            copy_fields(
                &mut port,
                &json!({"exposedPort": "port", "nodePort": "nodePort", "targetPort": "targetPort"}),
                &mut outer,
            );
            let is_exposed = take_bool(&mut port, "expose")
                .or_else(|| take_bool(&mut port, "expose.default"))
                == Some(true);
            if is_exposed {
                append(&mut self.service["spec"]["ports"], vec![outer.clone()]);
            }
            self.add_http3(&prefix, &mut port, inner, is_exposed.then_some(outer));

            if let Some(redirection) = take_redirection(&mut port, &ports) {
                self.set_flag(&format!("{prefix}.http.redirections.entrypoint"), &redirection);
            }
            // The port's `http` has no default of its own, and must not take those of `tls` with it.
            take_if(&mut port, "http", Value::is_null);
            for (flag, value) in nulls_first(take_listed(&mut port, &self.table["portFlags"])) {
                self.set_flag(&format!("{prefix}.{flag}"), &value);
            }
            self.values["ports"][name] = port;
        }
    }

    /// Serves an entry point over QUIC too, if its values say so. `inner` and `outer` are its TCP ports in the container and
    /// in the Service.
    fn add_http3(&mut self, prefix: &str, port: &mut Value, mut inner: Value, outer: Option<Value>) {
        let is_enabled = take_bool(port, "http3.enabled") == Some(true);
        let advertised = take(port, "http3.advertisedPort");
        if !is_enabled {
            return;
        }

        // Traefik would advertise the container's port, which clients reach only with hostNetwork.
        let reachable = outer.as_ref().map(|outer| &outer["port"]).or(inner.get("hostPort"));
        let advertised = advertised.or_else(|| reachable.cloned());
        self.set_flag(&format!("{prefix}.http3"), &json!({"enabled": true, "advertisedport": advertised}));

        let name = format!("{}-http3", inner.str_field("name"));
        if let Some(mut outer) = outer {
            overlay(
                &mut outer,
                &json!({"name": name, "protocol": "UDP", "port": advertised, "targetPort": inner["containerPort"]}),
            );
            append(&mut self.service["spec"]["ports"], vec![outer]);
        }
        inner["protocol"] = "UDP".into();
        inner["name"] =
            if name.len() <= MAX_PORT_NAME { name } else { format!("h3-{}", text(&inner["containerPort"])) }
                .into();
        append(&mut self.container["ports"], vec![inner]);
    }

    fn set_flags(&mut self) {
        // These are inside values that become flags, but are not flags of that name.
        take_bool(&mut self.values, "experimental.plugins.enabled");
        let published =
            take(&mut self.values, "providers.kubernetesIngress.publishedService").unwrap_or_default();
        let published = if published["enabled"] == false { &published } else { &published["pathOverride"] };
        if !published.is_null() {
            self.set_flag("providers.kubernetesingress.ingressendpoint.publishedservice", published);
        }
        let fields = take(&mut self.values, "logs.access.fields.general").unwrap_or_default();
        let mut flags = vec![("accesslog.fields".to_owned(), fields)];
        for (name, resolver) in take_map(&mut self.values, "certResolvers") {
            flags.push((format!("certificatesresolvers.{name}.acme"), resolver));
        }
        flags.extend(take_listed(&mut self.values, &self.table["flags"]));

        for (flag, value) in nulls_first(flags) {
            self.set_flag(&flag, &value);
        }
        for path in ["globalArguments", "additionalArguments"] {
            self.flags.extend(take_list(&mut self.values, path).iter().map(text));
        }
    }

    /// Removes a flag, and those below it.
    fn remove_flags(&mut self, name: &str) {
        let prefix = format!("--{name}");
        self.flags
            .retain(|flag| !flag.strip_prefix(&prefix).is_some_and(|rest| rest.starts_with(['=', '.'])));
    }

    /// Sets a flag, or those below it. Null, or a map with `enabled: false`, removes them.
    fn set_flag(&mut self, name: &str, value: &Value) {
        let assignment = format!("--{name}=");
        match value {
            _ if value.is_null() || value["enabled"] == false => self.remove_flags(name),
            Value::Object(fields) => {
                for (key, field) in fields {
                    let name = if key == "enabled" { name.to_owned() } else { format!("{name}.{key}") };
                    self.set_flag(&name, field);
                }
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                for (index, item) in items.iter().enumerate() {
                    self.set_flag(&format!("{name}[{index}]"), item);
                }
            }
            _ if text(value).is_empty() => {}
            _ => {
                self.flags.retain(|flag| !flag.starts_with(&assignment));
                self.flags.push(assignment + &text(value));
            }
        }
    }

    fn custom_resources(&mut self) -> Vec<Value> {
        const API_VERSION: &str = "traefik.io/v1alpha1";
        let mut objects = Vec::new();
        for (path, kind) in [("tlsOptions", "TLSOption"), ("tlsStore", "TLSStore")] {
            for (name, spec) in take_map(&mut self.values, path) {
                if !spec.is_null() {
                    objects.push(object(API_VERSION, kind, &name, spec));
                }
            }
        }

        let mut route = json!({
            "kind": "Rule",
            "match": "PathPrefix(`/dashboard`) || PathPrefix(`/api`)",
            "services": [{"kind": "TraefikService", "name": "api@internal"}],
        });
        if take_bool(&mut self.values, "ingressRoute.dashboard.enabled") == Some(true) {
            copy_fields(&mut self.values, &self.table["dashboardRoute"], &mut route);
            let mut dashboard = object(
                API_VERSION,
                "IngressRoute",
                "traefik-dashboard",
                json!({"entryPoints": ["traefik"], "routes": [route]}),
            );
            copy_fields(&mut self.values, &self.table["dashboard"], &mut dashboard);
            objects.push(dashboard);
        }
        objects
    }
}

/// A port's redirection, in any of the four forms that the chart has had.
fn take_redirection(port: &mut Value, ports: &Map<String, Value>) -> Option<Value> {
    let paths = ["http.redirections.entryPoint", "redirections.entryPoint", "redirectTo"];
    let mut redirection = paths.into_iter().find_map(|path| take(port, path))?;
    if !redirection.is_object() {
        redirection = json!({"to": redirection});
    }

    // Clients must be sent to the port of the Service, not to that of the container.
    let target = take(&mut redirection, "to").or_else(|| take(&mut redirection, "port"))?;
    let exposed = ports.get(target.str_or_empty()).and_then(|port| port.get("exposedPort"));
    redirection["to"] = exposed.map_or(target, |number| format!(":{}", text(number)).into());
    Some(redirection)
}

/// Two values can stand for one flag. The one that is null removes the default, but not what the other sets.
fn nulls_first(flags: Vec<(String, Value)>) -> Vec<(String, Value)> {
    let (mut nulls, others): (Vec<_>, Vec<_>) = flags.into_iter().partition(|(_, value)| value.is_null());
    nulls.extend(others);
    nulls
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": "kube-system"}, "spec": spec})
}

fn remove_object(objects: &mut Vec<Value>, kind: &str) -> Result<Value> {
    let index = objects.iter().position(|object| object["kind"] == kind);
    Ok(objects.remove(index.with_context(|| format!("the manifest has no {kind}"))?))
}
