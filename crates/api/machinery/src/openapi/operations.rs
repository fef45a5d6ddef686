//! The paths and operations of a resource, in OpenAPI v2 and v3.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use small_code::CollectBTree;

use super::schemas::{DefinitionIndex, OpenApiVersion, list_name, reference};
use crate::resource::{Resource, Subresource, Verb, Verbs, group_version};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const PATCH_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];
/// The patch types of custom resources. Clients learn here that strategic merge patch is unsupported.
const CUSTOM_PATCH_TYPES: [&str; 3] =
    ["application/json-patch+json", "application/merge-patch+json", "application/apply-patch+yaml"];
const MEDIA_TYPES: [&str; 2] = ["application/json", "application/yaml"];
const WATCH_TYPES: [&str; 2] = ["application/json;stream=watch", "application/yaml"];

pub(super) struct PathItem {
    pub(super) path: String,
    parameters: Vec<&'static Parameter>,
    operations: Vec<Operation>,
}

struct Operation {
    method: &'static str,
    id: String,
    description: String,
    tag: String,
    /// `x-kubernetes-action`.
    action: &'static str,
    /// `x-kubernetes-group-version-kind`.
    kind: Value,
    patches: &'static [&'static str],
    parameters: Vec<&'static Parameter>,
    body: Option<RequestBody>,
    /// The definition of the response; `None` for plain text.
    response: Option<String>,
    codes: &'static [(&'static str, &'static str)],
}

struct RequestBody {
    definition: String,
    required: bool,
}

impl RequestBody {
    fn required(definition: String) -> RequestBody {
        RequestBody { definition, required: true }
    }
}

struct Parameter {
    name: &'static str,
    location: &'static str,
    kind: &'static str,
    description: &'static str,
}

const fn query_parameter(name: &'static str, kind: &'static str, description: &'static str) -> Parameter {
    Parameter { name, location: "query", kind, description }
}

const fn path_parameter(name: &'static str, description: &'static str) -> Parameter {
    Parameter { name, location: "path", kind: "string", description }
}

static NAME: Parameter = path_parameter("name", "name of the object");
static NAMESPACE: Parameter =
    path_parameter("namespace", "object name and auth scope, such as for teams and projects");
static PRETTY: Parameter =
    query_parameter("pretty", "string", "If 'true', then the output is pretty printed.");
static SELECTION: [Parameter; 8] = [
    query_parameter(
        "continue",
        "string",
        "Continues a list where an earlier answer with this token stopped.",
    ),
    query_parameter("fieldSelector", "string", "Selects objects by their fields."),
    query_parameter("labelSelector", "string", "Selects objects by their labels."),
    query_parameter("limit", "integer", "The most objects that one answer holds."),
    query_parameter(
        "resourceVersion",
        "string",
        "The resource version that the answer is at, or not older than.",
    ),
    query_parameter("resourceVersionMatch", "string", "How resourceVersion is applied to lists."),
    query_parameter(
        "sendInitialEvents",
        "boolean",
        "Whether a watch begins with the objects that there are.",
    ),
    query_parameter("timeoutSeconds", "integer", "How long a list or watch may take."),
];
static WATCH: [Parameter; 2] = [
    query_parameter("allowWatchBookmarks", "boolean", "Whether a watch may send bookmarks."),
    query_parameter("watch", "boolean", "Watch for changes instead of listing."),
];
static WRITE: [Parameter; 3] = [
    query_parameter("dryRun", "string", "When 'All', nothing is stored."),
    query_parameter("fieldManager", "string", "The name of the field manager that makes the change."),
    query_parameter(
        "fieldValidation",
        "string",
        "What is done about unknown and duplicate fields: Ignore, Warn or Strict.",
    ),
];
static FORCE: Parameter =
    query_parameter("force", "boolean", "Whether apply takes fields over from other managers.");
static DELETE: [Parameter; 4] = [
    query_parameter("dryRun", "string", "When 'All', nothing is deleted."),
    query_parameter("gracePeriodSeconds", "integer", "How long the object may take to go."),
    query_parameter("orphanDependents", "boolean", "Deprecated: use propagationPolicy."),
    query_parameter(
        "propagationPolicy",
        "string",
        "What happens to dependents: Orphan, Background or Foreground.",
    ),
];

const OK: &[(&str, &str)] = &[("200", "OK")];
const OK_CREATED: &[(&str, &str)] = &[("200", "OK"), ("201", "Created")];
const OK_CREATED_ACCEPTED: &[(&str, &str)] = &[("200", "OK"), ("201", "Created"), ("202", "Accepted")];
const OK_ACCEPTED: &[(&str, &str)] = &[("200", "OK"), ("202", "Accepted")];

pub(super) fn paths(resource: &Resource, schemas: &DefinitionIndex<'_>) -> Vec<PathItem> {
    let group_version = group_version(&resource.group, &resource.version);
    let prefix = if resource.group.is_empty() { "/api" } else { "/apis" };
    let base = format!("{prefix}/{group_version}");
    let builder = OperationBuilder { resource, schemas, namespaced: resource.namespaced() };
    let collection = if resource.namespaced() {
        format!("{base}/namespaces/{{namespace}}/{}", resource.plural)
    } else {
        format!("{base}/{}", resource.plural)
    };

    let mut items = Vec::new();
    if resource.namespaced() && resource.verbs.contains(Verb::List) {
        let operation = OperationBuilder { namespaced: false, ..builder }.list("ForAllNamespaces");
        items.push(PathItem {
            path: format!("{base}/{}", resource.plural),
            parameters: vec![&PRETTY],
            operations: vec![operation],
        });
    }
    items.push(builder.path_item(collection.clone(), false, builder.collection_operations()));
    items.push(builder.path_item(format!("{collection}/{{name}}"), true, builder.object_operations()));

    if resource.subresources.status {
        let operations =
            builder.read_write_operations("Status", Verbs::GET_PATCH_UPDATE, &resource.definition, None);
        items.push(builder.path_item(format!("{collection}/{{name}}/status"), true, operations));
    }
    if resource.subresources.scale.is_some() {
        let kind = json!({"group": "autoscaling", "version": "v1", "kind": "Scale"});
        let definition = "io.k8s.api.autoscaling.v1.Scale";
        let operations =
            builder.read_write_operations("Scale", Verbs::GET_PATCH_UPDATE, definition, Some(kind));
        items.push(builder.path_item(format!("{collection}/{{name}}/scale"), true, operations));
    }

    for other in &resource.subresources.others {
        let path = format!("{collection}/{{name}}/{}", other.name);
        items.push(builder.path_item(path, true, builder.subresource_operations(other)));
    }

    items.retain(|item| !item.operations.is_empty());
    items
}

#[derive(Clone, Copy)]
struct OperationBuilder<'a> {
    resource: &'a Resource,
    schemas: &'a DefinitionIndex<'a>,
    namespaced: bool,
}

impl OperationBuilder<'_> {
    fn path_item(&self, path: String, named: bool, operations: Vec<Operation>) -> PathItem {
        let mut parameters = Vec::new();
        if named {
            parameters.push(&NAME);
        }
        if self.namespaced {
            parameters.push(&NAMESPACE);
        }
        parameters.push(&PRETTY);

        PathItem { path, parameters, operations }
    }

    fn operation(&self, method: &'static str, action: &'static str, verb: &str, suffix: &str) -> Operation {
        let Resource { group, version, kind, .. } = self.resource;
        let tag = identifier_words(group, version).join("_").to_lowercase();
        let camel: String = identifier_words(group, version).concat();
        let scope = if self.namespaced { "Namespaced" } else { "" };

        Operation {
            method,
            id: format!("{verb}{camel}{scope}{kind}{suffix}"),
            description: String::new(),
            tag,
            action,
            kind: json!({"group": group, "version": version, "kind": kind}),
            patches: if self.resource.defined.is_some() { &CUSTOM_PATCH_TYPES } else { &PATCH_TYPES },
            parameters: Vec::new(),
            body: None,
            response: Some(self.resource.definition.to_string()),
            codes: OK,
        }
    }

    fn list(&self, suffix: &str) -> Operation {
        Operation {
            description: format!("list or watch objects of kind {}", self.resource.kind),
            parameters: WATCH.iter().chain(&SELECTION).collect(),
            response: Some(list_name(self.resource)),
            ..self.operation("get", "list", "list", suffix)
        }
    }

    fn collection_operations(&self) -> Vec<Operation> {
        let verbs = self.resource.verbs;
        let kind = &self.resource.kind;

        let mut operations = Vec::new();
        if verbs.contains(Verb::List) {
            operations.push(self.list(""));
        }
        if verbs.contains(Verb::Create) {
            operations.push(Operation {
                description: format!("create {} {kind}", article(kind)),
                parameters: WRITE.iter().collect(),
                body: Some(RequestBody::required(self.resource.definition.to_string())),
                codes: OK_CREATED_ACCEPTED,
                ..self.operation("post", "post", "create", "")
            });
        }
        if verbs.contains(Verb::DeleteCollection) {
            operations.push(Operation {
                description: format!("delete collection of {kind}"),
                parameters: DELETE.iter().chain(&SELECTION).collect(),
                body: self.options_body(),
                response: Some(format!("{META}.Status")),
                ..self.operation("delete", "deletecollection", "deleteCollection", "")
            });
        }
        operations
    }

    fn options_body(&self) -> Option<RequestBody> {
        let name = format!("{META}.DeleteOptions");
        self.schemas.has(&name).then_some(RequestBody { definition: name, required: false })
    }

    fn object_operations(&self) -> Vec<Operation> {
        let verbs = self.resource.verbs;
        let kind = &self.resource.kind;
        let mut operations = self.read_write_operations("", verbs, &self.resource.definition, None);

        if verbs.contains(Verb::Delete) {
            operations.push(Operation {
                description: format!("delete {} {kind}", article(kind)),
                parameters: DELETE.iter().collect(),
                body: self.options_body(),
                response: Some(format!("{META}.Status")),
                codes: OK_ACCEPTED,
                ..self.operation("delete", "delete", "delete", "")
            });
        }
        operations
    }

    /// The operations that read, replace and patch an object or a subresource.
    fn read_write_operations(
        &self,
        suffix: &str,
        verbs: Verbs,
        definition: &str,
        kind: Option<Value>,
    ) -> Vec<Operation> {
        let of = if suffix.is_empty() { String::new() } else { format!("{} of ", suffix.to_lowercase()) };
        let base_operation = |method, action, verb: &str| {
            let operation = self.operation(method, action, verb, suffix);
            let response = Some(definition.to_owned());
            Operation {
                description: format!("{verb} {of}the specified {}", self.resource.kind),
                kind: kind.clone().unwrap_or_else(|| operation.kind.clone()),
                response,
                ..operation
            }
        };

        let mut operations = Vec::new();
        if verbs.contains(Verb::Get) {
            operations.push(base_operation("get", "get", "read"));
        }
        if verbs.contains(Verb::Update) {
            operations.push(Operation {
                parameters: WRITE.iter().collect(),
                body: Some(RequestBody::required(definition.to_owned())),
                codes: OK_CREATED,
                ..base_operation("put", "put", "replace")
            });
        }
        if verbs.contains(Verb::Patch) {
            operations.push(Operation {
                parameters: WRITE.iter().chain([&FORCE]).collect(),
                body: Some(RequestBody::required(format!("{META}.Patch"))),
                codes: OK_CREATED,
                ..base_operation("patch", "patch", "partially update")
            });
        }

        for operation in &mut operations {
            operation.id = operation.id.replacen("partially update", "patch", 1);
        }
        operations
    }

    fn subresource_operations(&self, other: &Subresource) -> Vec<Operation> {
        let suffix = capitalised(&other.name);
        let kind = json!({"group": other.group, "version": other.version, "kind": other.kind});
        // A subresource with its parent's kind, such as `log`, does not return an object.
        let returns_text = other.kind == self.resource.kind;
        let definition = self.schemas.of_kind(&other.group, &other.version, &other.kind);
        let body_definition = if returns_text { None } else { definition.clone() };

        let object_definition = body_definition.as_deref().unwrap_or(&self.resource.definition);
        let mut operations =
            self.read_write_operations(&suffix, other.verbs, object_definition, Some(kind.clone()));

        if other.verbs.contains(Verb::Create) {
            operations.push(Operation {
                description: format!("create {} of the specified {}", other.name, self.resource.kind),
                kind,
                parameters: WRITE.iter().collect(),
                body: body_definition.map(RequestBody::required),
                response: definition,
                codes: OK_CREATED_ACCEPTED,
                ..self.operation("post", if returns_text { "connect" } else { "post" }, "create", &suffix)
            });
        }

        if returns_text {
            for operation in operations.iter_mut() {
                operation.response = None;
            }
        }
        operations
    }
}

/// The group and version as parts of an operation's id, such as `RbacAuthorization` and `V1`.
fn identifier_words(group: &str, version: &str) -> [String; 2] {
    let group = if group.is_empty() { "core" } else { group.strip_suffix(".k8s.io").unwrap_or(group) };
    [group.split(['.', '-']).map(capitalised).collect(), capitalised(version)]
}

fn capitalised(word: &str) -> String {
    let mut characters = word.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).collect()
}

fn article(kind: &str) -> &'static str {
    if kind.starts_with(['A', 'E', 'I', 'O', 'U']) { "an" } else { "a" }
}

impl Parameter {
    fn to_v2(&self) -> Value {
        let mut out = json!({
            "name": self.name, "in": self.location, "type": self.kind, "description": self.description,
            "uniqueItems": true,
        });
        if self.location == "path" {
            out["required"] = true.into();
        }
        out
    }

    fn to_v3(&self) -> Value {
        let mut out = json!({
            "name": self.name, "in": self.location, "description": self.description,
            "schema": {"type": self.kind, "uniqueItems": true},
        });
        if self.location == "path" {
            out["required"] = true.into();
        }
        out
    }
}

/// Empty lists are left out: Go clients drop them, so a document with one would not survive a round trip.
fn set_parameters(out: &mut Map<String, Value>, parameters: Vec<Value>) {
    if !parameters.is_empty() {
        out.insert("parameters".to_owned(), parameters.into());
    }
}

/// A v3 `content` map in which all media types have the same schema.
fn content_map(media_types: &[&str], schema: &Value) -> Map<String, Value> {
    media_types.iter().map(|media| ((*media).to_owned(), json!({"schema": schema}))).collect_btree()
}

impl PathItem {
    pub(super) fn to_v2(&self, referenced: &mut BTreeSet<String>) -> Value {
        let mut out = Map::new();
        for operation in &self.operations {
            out.insert(operation.method.to_owned(), operation.to_v2(referenced));
        }
        set_parameters(&mut out, self.parameters.iter().map(|parameter| parameter.to_v2()).collect());
        Value::Object(out)
    }

    pub(super) fn to_v3(&self, referenced: &mut BTreeSet<String>) -> Value {
        let mut out = Map::new();
        for operation in &self.operations {
            out.insert(operation.method.to_owned(), operation.to_v3(referenced));
        }
        set_parameters(&mut out, self.parameters.iter().map(|parameter| parameter.to_v3()).collect());
        Value::Object(out)
    }
}

impl Operation {
    fn common(&self) -> Map<String, Value> {
        let common = json!({
            "description": self.description, "operationId": self.id, "tags": [self.tag],
            "x-kubernetes-action": self.action, "x-kubernetes-group-version-kind": self.kind,
        });
        common.as_object().cloned().unwrap_or_default()
    }

    fn consumes(&self) -> &'static [&'static str] {
        if self.action == "patch" { self.patches } else { &["*/*"] }
    }

    fn produces(&self) -> Vec<&'static str> {
        match (&self.response, self.action) {
            (None, _) => vec!["text/plain"],
            (_, "list") => MEDIA_TYPES.iter().chain(&WATCH_TYPES[..1]).copied().collect(),
            _ => MEDIA_TYPES.to_vec(),
        }
    }

    fn to_v2(&self, referenced: &mut BTreeSet<String>) -> Value {
        let mut out = self.common();
        let mut parameters: Vec<Value> = Vec::new();
        if let Some(RequestBody { definition, required }) = &self.body {
            let schema = reference(definition, OpenApiVersion::V2, referenced);
            parameters.push(json!({"name": "body", "in": "body", "required": required, "schema": schema}));
        }
        parameters.extend(self.parameters.iter().map(|parameter| parameter.to_v2()));

        let mut responses = Map::new();
        for (code, description) in self.codes {
            let schema = self.response_schema(OpenApiVersion::V2, referenced);
            responses.insert((*code).to_owned(), json!({"description": description, "schema": schema}));
        }
        responses.insert("401".to_owned(), json!({"description": "Unauthorized"}));

        out.insert("consumes".to_owned(), json!(self.consumes()));
        out.insert("produces".to_owned(), json!(self.produces()));
        out.insert("schemes".to_owned(), json!(["https"]));
        set_parameters(&mut out, parameters);
        out.insert("responses".to_owned(), responses.into());
        Value::Object(out)
    }

    fn to_v3(&self, referenced: &mut BTreeSet<String>) -> Value {
        let mut out = self.common();
        set_parameters(&mut out, self.parameters.iter().map(|parameter| parameter.to_v3()).collect());

        if let Some(RequestBody { definition, required }) = &self.body {
            let schema = reference(definition, OpenApiVersion::V3, referenced);
            let content = content_map(self.consumes(), &schema);
            let mut body = json!({"content": content});
            if *required {
                body["required"] = true.into();
            }
            out.insert("requestBody".to_owned(), body);
        }

        let mut responses = Map::new();
        for (code, description) in self.codes {
            let schema = self.response_schema(OpenApiVersion::V3, referenced);
            let content = content_map(&self.produces(), &schema);
            responses.insert((*code).to_owned(), json!({"description": description, "content": content}));
        }
        responses.insert("401".to_owned(), json!({"description": "Unauthorized"}));
        out.insert("responses".to_owned(), responses.into());
        Value::Object(out)
    }

    fn response_schema(&self, style: OpenApiVersion, referenced: &mut BTreeSet<String>) -> Value {
        match &self.response {
            Some(name) => reference(name, style, referenced),
            None => json!({"type": "string"}),
        }
    }
}
