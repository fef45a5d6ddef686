//! Applies the common values of Traefik's Helm chart, which k3s packages, to the objects of Skiff's manifest. Pure.
//!
//! Each step removes the values that it uses, so what remains in the end has no effect and can be reported.

use anyhow::{Context as _, Result};
use api_machinery::meta;
use api_machinery::patch::merge;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};

use crate::crds::parse_table;

const METRICS_PORT: u16 = 9100;

pub(super) struct Configured {
    pub objects: Vec<Value>,
    /// The PVC of `persistence`, unless it names an existing one.
    pub claim: Option<Value>,
    /// The paths of the values that have no effect.
    pub unused: Vec<String>,
}

struct Builder {
    table: Map<String, Value>,
    values: Value,
    pod: Value,
    container: Value,
    service: Value,
    flags: Vec<String>,
}

pub(super) fn apply(mut objects: Vec<Value>, values: &Value) -> Result<Configured> {
    let table = parse_table(include_str!("values.yaml"))?;
    let mut class = remove_object(&mut objects, "IngressClass")?;
    let mut workload = remove_object(&mut objects, "Deployment")?;
    let mut pod = workload["spec"]["template"]["spec"].take();
    let container = pod["containers"][0].take();
    let mut builder = Builder {
        values: merge::apply(&table["defaults"], values),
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
    objects.extend(builder.custom_resources());

    let Builder { table, mut values, mut pod, mut container, mut service, flags } = builder;
    container["args"] = flags.into();
    copy_fields(&mut values, &table["container"], &mut container);
    pod["containers"][0] = container;
    append(&mut pod["containers"], take_list(&mut values, "deployment.additionalContainers"));
    copy_fields(&mut values, &table["pod"], &mut pod);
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
    if let Some(is_default) = take_bool(&mut values, "ingressClass.isDefaultClass") {
        meta::set_annotation(
            &mut class,
            "ingressclass.kubernetes.io/is-default-class",
            &is_default.to_string(),
        );
    }
    if take_bool(&mut values, "ingressClass.enabled") != Some(false) {
        objects.push(class);
    }

    for always_true in ["deployment.enabled", "rbac.enabled"] {
        take_if(&mut values, always_true, |value| value == true);
    }
    let mut unused = Vec::new();
    collect_leaves(&values, "", &mut unused);
    Ok(Configured { objects, claim, unused })
}

impl Builder {
    fn set_image(&mut self) {
        let [registry, repository, name, tag] =
            ["image.registry", "image.repository", "image.name", "image.tag"]
                .map(|path| take(&mut self.values, path).as_ref().map(text).filter(|part| !part.is_empty()));
        let repository = repository.or(name);
        if registry.is_none() && repository.is_none() && tag.is_none() {
            return;
        }

        let image = self.container.str_field("image").split('@').next().unwrap_or_default();
        let (own_repository, own_tag) =
            image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, "latest"));
        let repository = match registry {
            Some(registry) => format!("{registry}/{}", repository.as_deref().unwrap_or("traefik")),
            None => repository.unwrap_or_else(|| own_repository.to_owned()),
        };
        self.container["image"] = format!("{repository}:{}", tag.as_deref().unwrap_or(own_tag)).into();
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

    /// The chart always serves metrics. Here they are served once the values mention them.
    fn set_metrics(&mut self) {
        if self.values["metrics"]["prometheus"].is_object() || self.values["ports"]["metrics"].is_object() {
            take_if(&mut self.values, "metrics.prometheus.enabled", |value| value == true);
            self.values = merge::apply(&json!({"ports": {"metrics": {"port": METRICS_PORT}}}), &self.values);
            self.flags.push("--metrics.prometheus.entrypoint=metrics".to_owned());
        }
    }

    fn set_ports(&mut self) {
        let Some(ports) = self.values["ports"].as_object().cloned() else { return };
        self.container["ports"] = json!([]);
        self.service["spec"]["ports"] = json!([]);

        for (name, mut port) in ports.clone() {
            let Some(number) = take(&mut port, "port") else { continue };
            let prefix = format!("entrypoints.{name}");
            let protocol = take(&mut port, "protocol").unwrap_or_else(|| "TCP".into());
            self.set_flag(
                &format!("{prefix}.address"),
                &format!(":{}/{}", text(&number), text(&protocol).to_lowercase()).into(),
            );

            let port_name = name.to_lowercase();
            let mut inner = json!({"name": port_name, "containerPort": number, "protocol": protocol});
            copy_fields(&mut port, &json!({"hostPort": "hostPort", "hostIP": "hostIP"}), &mut inner);
            append(&mut self.container["ports"], vec![inner]);

            let mut outer =
                json!({"name": port_name, "port": number, "targetPort": port_name, "protocol": protocol});
            copy_fields(
                &mut port,
                &json!({"exposedPort": "port", "nodePort": "nodePort", "targetPort": "targetPort"}),
                &mut outer,
            );
            if take_bool(&mut port, "expose").or_else(|| take_bool(&mut port, "expose.default")) == Some(true)
            {
                append(&mut self.service["spec"]["ports"], vec![outer]);
            }

            if let Some(redirection) = take_redirection(&mut port, &ports) {
                self.set_flag(&format!("{prefix}.http.redirections.entrypoint"), &redirection);
            }
            for (flag, value) in take_listed(&mut port, &self.table["portFlags"]) {
                self.set_flag(&format!("{prefix}.{flag}"), &value);
            }
            self.values["ports"][name] = port;
        }
    }

    fn set_flags(&mut self) {
        // These are inside values that become flags, but are not flags of that name.
        take_bool(&mut self.values, "experimental.plugins.enabled");
        let published =
            take(&mut self.values, "providers.kubernetesIngress.publishedService").unwrap_or_default();
        let published = if published["enabled"] == false { &published } else { &published["pathOverride"] };
        self.set_flag("providers.kubernetesingress.ingressendpoint.publishedservice", published);
        let fields = take(&mut self.values, "logs.access.fields.general").unwrap_or_default();
        self.set_flag("accesslog.fields", &fields);

        for (name, resolver) in take_map(&mut self.values, "certResolvers") {
            self.set_flag(&format!("certificatesresolvers.{name}.acme"), &resolver);
        }
        for (flag, value) in take_listed(&mut self.values, &self.table["flags"]) {
            self.set_flag(&flag, &value);
        }
        for path in ["globalArguments", "additionalArguments"] {
            self.flags.extend(take_list(&mut self.values, path).iter().map(text));
        }
    }

    /// Sets a flag, or those below it. A map with `enabled: false` removes them.
    fn set_flag(&mut self, name: &str, value: &Value) {
        let assignment = format!("--{name}=");
        match value {
            Value::Object(_) if value["enabled"] == false => {
                let below = format!("--{name}.");
                self.flags.retain(|flag| !flag.starts_with(&assignment) && !flag.starts_with(&below));
            }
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
                objects.push(object(API_VERSION, kind, &name, spec));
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

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": "kube-system"}, "spec": spec})
}

fn remove_object(objects: &mut Vec<Value>, kind: &str) -> Result<Value> {
    let index = objects.iter().position(|object| object["kind"] == kind);
    Ok(objects.remove(index.with_context(|| format!("the manifest has no {kind}"))?))
}

/// A value as it is written in a flag.
fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

fn append(list: &mut Value, items: Vec<Value>) {
    if let Value::Array(list) = list {
        list.extend(items);
    }
}

/// Removes the value at a dotted path. One that does not fit stays, and is thus reported.
fn take_if(values: &mut Value, path: &str, fits: fn(&Value) -> bool) -> Option<Value> {
    let value = path.split('.').try_fold(values, |value, key| value.get_mut(key))?;
    fits(value).then(|| value.take())
}

fn take(values: &mut Value, path: &str) -> Option<Value> {
    take_if(values, path, |value| !value.is_null())
}

fn take_bool(values: &mut Value, path: &str) -> Option<bool> {
    take_if(values, path, Value::is_boolean)?.as_bool()
}

fn take_list(values: &mut Value, path: &str) -> Vec<Value> {
    take_if(values, path, Value::is_array).unwrap_or_default().array_or_empty().to_vec()
}

fn take_map(values: &mut Value, path: &str) -> Map<String, Value> {
    take_if(values, path, Value::is_object).unwrap_or_default().as_object().cloned().unwrap_or_default()
}

/// Removes the values that a section of the table lists, and returns each with its target.
fn take_listed(values: &mut Value, section: &Value) -> Vec<(String, Value)> {
    let entries = section.as_object().into_iter().flatten();
    entries.filter_map(|(path, target)| Some((text(target), take(values, path)?))).collect()
}

fn copy_fields(values: &mut Value, section: &Value, object: &mut Value) {
    for (target, value) in take_listed(values, section) {
        let patch = target.rsplit('.').fold(value, |value, key| json!({key: value}));
        *object = merge::apply(object, &patch);
    }
}

fn collect_leaves(value: &Value, path: &str, leaves: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                collect_leaves(field, &format!("{path}.{key}"), leaves);
            }
        }
        _ if text(value).is_empty() => {}
        _ => leaves.push(path.trim_start_matches('.').to_owned()),
    }
}
