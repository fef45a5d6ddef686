//! Role bindings: those that `skiff user add` creates, and all that give a person a role.

use std::fmt;

use anyhow::{Context as _, Result, ensure};
use api_client::path;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::Method;
use serde_json::{Value, json};

use super::server;

pub(super) const RBAC: &str = "rbac.authorization.k8s.io/v1";
const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "skiff-user");

/// A RoleBinding or ClusterRoleBinding.
pub(super) struct Binding(Value);

impl Binding {
    /// `None` for a ClusterRoleBinding.
    pub fn namespace(&self) -> Option<&str> {
        Some(meta::namespace(&self.0)).filter(|namespace| !namespace.is_empty())
    }

    pub fn name(&self) -> &str {
        meta::name(&self.0)
    }

    pub fn role(&self) -> &str {
        self.0.str_at("/roleRef/name")
    }

    /// The names of its subjects of one kind.
    pub fn subjects<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a str> {
        let subjects = self.0.array_field("subjects").iter();
        subjects.filter(move |subject| subject["kind"] == kind).map(|subject| subject.str_field("name"))
    }

    pub fn names_user(&self, user: &str) -> bool {
        self.subjects("User").any(|name| name == user)
    }

    /// Whether `add` created it for this user, and nobody has added others to it.
    pub fn was_added_for(&self, user: &str) -> bool {
        let is_ours =
            meta::label(&self.0, MANAGED_BY.0) == Some(MANAGED_BY.1) && self.name() == name_for(user);
        is_ours && self.names_user(user) && self.0.array_field("subjects").len() == 1
    }

    /// Fails if it has changed since it was read.
    pub async fn delete(&self, client: &kube::Client) -> Result<()> {
        let path = path::object(RBAC, self.namespace(), plural(self.namespace()), self.name())?;
        let options = json!({"preconditions": {"resourceVersion": meta::resource_version(&self.0)}});
        let deleted = server::send(client, Method::DELETE, &path, options.to_string()).await?.into_found();
        deleted.map(drop).with_context(|| format!("cannot delete {self}"))
    }
}

impl fmt::Display for Binding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace() {
            Some(namespace) => write!(out, "RoleBinding {:?} in {namespace}", self.name()),
            None => write!(out, "ClusterRoleBinding {:?}", self.name()),
        }
    }
}

fn plural(namespace: Option<&str>) -> &'static str {
    if namespace.is_some() { "rolebindings" } else { "clusterrolebindings" }
}

fn name_for(user: &str) -> String {
    format!("skiff:user:{user}")
}

pub(super) async fn list_all(client: &kube::Client) -> Result<Vec<Binding>> {
    let mut bindings = Vec::new();
    for plural in ["clusterrolebindings", "rolebindings"] {
        let list = server::get(client, &path::collection(RBAC, None, plural)?).await?.into_result();
        let list = list.with_context(|| format!("cannot list the {plural}"))?;
        bindings.extend(list.array_field("items").iter().cloned().map(Binding));
    }
    Ok(bindings)
}

/// The binding that an earlier `add` has created there. Fails if another has its name.
pub(super) async fn find_added(
    client: &kube::Client,
    user: &str,
    namespace: Option<&str>,
) -> Result<Option<Binding>> {
    let path = path::object(RBAC, namespace, plural(namespace), &name_for(user))
        .context("a name that gets a role must not contain '/' or '%'")?;
    let Some(found) = server::get(client, &path).await?.into_found()?.map(Binding) else { return Ok(None) };

    ensure!(found.was_added_for(user), "{found} was created or changed by someone else; delete or rename it");
    Ok(Some(found))
}

/// Binds a ClusterRole in a namespace, or everywhere.
pub(super) async fn create(
    client: &kube::Client,
    user: &str,
    role: &str,
    namespace: Option<&str>,
) -> Result<()> {
    let binding = json!({
        "apiVersion": RBAC,
        "kind": if namespace.is_some() { "RoleBinding" } else { "ClusterRoleBinding" },
        "metadata": {"name": name_for(user), "labels": {MANAGED_BY.0: MANAGED_BY.1}},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}],
    });

    let path = path::collection(RBAC, namespace, plural(namespace))?;
    let created = server::send(client, Method::POST, &path, binding.to_string()).await?.into_result();
    created.map(drop).context("cannot create the role binding")
}
