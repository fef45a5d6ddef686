//! Whether new pods may fail to get their images, although they start in the copy.

use api_machinery::image_name::ImageName;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;
use why::{Text, text};

use super::comparison::Comparison;
use crate::change::count;
use crate::finding::{Outcome, Subject};
use crate::images::{Lookup, architecture_of};
use crate::objects::{containers, registry_of, same_container, template_of};
use crate::state::State;

/// What an image must be built for if the nodes could not be read.
const COMMON_ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];

/// One pod or template, before and after the change. The first is null for a new workload.
struct Puller<'a> {
    comparison: &'a Comparison<'a>,
    namespace: &'a str,
    old: &'a Value,
    new: &'a Value,
}

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    // Hooks and workloads without replicas have no pod after the change.
    let written = comparison.log.written.iter().filter(|object| !is_removed(comparison, object));
    let templates = written.filter_map(|object| Some((Subject::of(object), template_of(object)?)));
    let templates = templates.filter(|(workload, _)| !comparison.new_pods.contains_key(workload));
    let namespaces = comparison.namespaces();
    let pods =
        comparison.new_pods.iter().filter(|(workload, _)| namespaces.contains(workload.namespace.as_str()));

    for (workload, new) in pods.map(|(workload, pod)| (workload.clone(), pod)).chain(templates) {
        if outcome.harms(&workload) {
            continue;
        }
        let old_workload = comparison.before.workload(&workload);
        let old = comparison.old_pods.get(&workload).or(template_of(&old_workload)).unwrap_or(&Value::Null);

        let puller = Puller { comparison, namespace: &workload.namespace, old, new };
        let doubt = containers(new).into_iter().find_map(|container| puller.doubt(container));
        outcome.unknowns.extend(doubt.map(|doubt| text!("{} {}.", workload, doubt)));
    }

    let found =
        comparison.cluster.images.values().filter(|lookup| matches!(lookup, Lookup::Found(_))).count();
    if found > 0 {
        outcome.checked.push(text!(
            "The registries have {}, and the nodes' platforms were compared.",
            count(found, "new image")
        ));
    }
}

fn is_removed(comparison: &Comparison<'_>, object: &Value) -> bool {
    comparison.edits.iter().any(|edit| edit.new.is_null() && meta::uid(&edit.old) == meta::uid(object))
}

impl Puller<'_> {
    fn doubt(&self, container: &Value) -> Option<Text> {
        let image = container.str_field("image");
        let is_new = same_container(self.old, container).is_none_or(|old| old["image"] != image);
        let is_running = |wanted: &dyn Fn(&str) -> bool| {
            self.comparison
                .old_pods
                .values()
                .flat_map(containers)
                .any(|other| wanted(other.str_field("image")))
        };
        if container["imagePullPolicy"] == "Never" {
            let is_untried = is_new && !self.old.is_null() && !is_running(&|other| other == image);
            return is_untried.then(|| text!("needs the image {} on its nodes, and may not pull it", image));
        }

        match self.comparison.cluster.images.get(image) {
            Some(Lookup::Found(offer)) => {
                if let Some(architecture) = self.architectures().into_iter().find(|name| !offer.runs_on(name))
                {
                    return Some(text!(
                        "may run on linux/{}, for which its image {} is not built",
                        architecture,
                        image
                    ));
                }
                if offer.is_public { None } else { self.credential_doubt(image, is_new, true) }
            }
            Some(Lookup::Missing(_)) => Some(text!("has the image {}, which its registry lacks", image)),
            Some(Lookup::Unknown(reason)) => {
                Some(text!("has the image {}, which could not be checked: {}", image, reason))
            }
            None if is_new
                && !self.old.is_null()
                && !is_running(&|other| registry_of(other) == registry_of(image)) =>
            {
                Some(text!("moves to the registry {}, which no pod uses today", registry_of(image)))
            }
            None => self.credential_doubt(image, is_new, false),
        }
    }

    /// Those of the nodes that the pod selects.
    fn architectures(&self) -> Vec<String> {
        if !self.comparison.cluster.has_read("nodes", "") {
            let selected = self.new["spec"]["nodeSelector"]["kubernetes.io/arch"].as_str();
            return selected
                .map_or(COMMON_ARCHITECTURES.map(str::to_owned).into(), |name| vec![name.to_owned()]);
        }

        let Some(pod) = why::decode_as::<Pod>(&serde_json::json!({"spec": self.new["spec"]})) else {
            return Vec::new();
        };
        let takes_pod = |node: &Value| {
            why::decode_as::<Node>(node).is_some_and(|node| crate::startup::is_eligible(&pod, &node))
        };
        let nodes = self.comparison.after.objects.list("nodes").filter(takes_pod);
        nodes.filter_map(|node| architecture_of(&node).map(str::to_owned)).collect()
    }

    /// The pull secrets that exist, or may: the user need not be allowed to list Secrets.
    fn pull_secrets<'a>(&self, state: &State, pod: &'a Value) -> Vec<&'a str> {
        let is_unread = !self.comparison.cluster.has_read("secrets", self.namespace);
        let names = named_secrets(pod).into_iter();
        names.filter(|name| is_unread || state.objects.contains("secrets", self.namespace, name)).collect()
    }

    fn credential_doubt(&self, image: &str, is_new: bool, is_private: bool) -> Option<Text> {
        let Comparison { before, after, old_pods, .. } = self.comparison;
        let old = self.pull_secrets(before, self.old);
        let mut new = self.pull_secrets(after, self.new);
        let account_secrets;
        if self.new["status"].is_null() && new.is_empty() {
            // Admission adds those of its ServiceAccount to a pod, but not to a template.
            let account = self.new["spec"]["serviceAccountName"].as_str().unwrap_or("default");
            let account = after.objects.get("serviceaccounts", self.namespace, account).unwrap_or_default();
            account_secrets = serde_json::json!({"spec": account});
            new = self.pull_secrets(after, &account_secrets);
        }

        // A Secret that was not read counts only if a pod uses it today.
        let is_known = |name: &&str| {
            let mut neighbours = old_pods.values().filter(|pod| meta::namespace(pod) == self.namespace);
            after.objects.contains("secrets", self.namespace, name)
                || neighbours.any(|pod| named_secrets(pod).contains(name))
        };
        let has_replacement = new.iter().any(|name| !old.contains(name) && is_known(name));
        if let Some(lost) = old.iter().find(|name| !new.contains(name)).filter(|_| !has_replacement) {
            return Some(text!("may not pull its images without the Secret {}", lost));
        }
        if !is_new || new.iter().any(is_known) {
            return None;
        }

        // Pods that pull it without a Secret show that it is public, or that the nodes have credentials.
        let pulls_from = |pod: &Value, part: fn(&str) -> &str| {
            containers(pod).iter().any(|other| part(other.str_field("image")) == part(image))
        };
        let without_secret = Vec::from_iter(old_pods.values().filter(|pod| named_secrets(pod).is_empty()));
        if without_secret.iter().any(|pod| pulls_from(pod, repository_of))
            || pulls_from(self.old, repository_of)
        {
            return None;
        }

        let is_probably_private = old_pods.values().any(|pod| pulls_from(pod, owner_of))
            && !without_secret.iter().any(|pod| pulls_from(pod, owner_of));
        let may_need_secret = is_private || is_probably_private;
        may_need_secret
            .then(|| text!("has no pull secret that is known to exist, and its image {} may need one", image))
    }
}

fn named_secrets(pod: &Value) -> Vec<&str> {
    pod.array_at("/spec/imagePullSecrets").iter().map(|secret| secret.str_field("name")).collect()
}

/// An image's name without its tag and digest.
fn repository_of(image: &str) -> &str {
    ImageName::split(image).repository
}

/// The registry with the account or project, which usually decides whether an image is private.
fn owner_of(image: &str) -> &str {
    let repository = repository_of(image);
    repository.rsplit_once('/').map_or(repository, |(owner, _)| owner)
}
