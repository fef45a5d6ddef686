//! Which image the packaged Traefik runs. Skiff raises its version, but only a user lowers it. Pure.

use std::cmp::Ordering;

use api_machinery::image_name::ImageName;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::value_tree::{take, text};

/// The newest patch release. The tests run whichever version they can install, under this name or their own.
pub const DEFAULT_IMAGE: &str = "traefik:v3.7.20";
/// On the namespace `kube-system`: the image that an imported cluster ran. The key numbers the format.
pub const IMPORTED_IMAGE: &str = "skiff.dev/imported-traefik-image.v1";

/// The image that a server's flags ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraefikImage {
    /// The default, or a newer one that runs already.
    Default,
    /// That of `--traefik-image`.
    Pinned(String),
}

/// The numbers of a tag such as `v3.7.1`, `3.7` or `v3.8.0-rc.1`.
fn version_of(image: &str) -> Option<Vec<u64>> {
    let tag = ImageName::split(image).tag?;
    let numbers = tag.strip_prefix('v').unwrap_or(tag).split('-').next()?;
    numbers.split('.').map(|number| number.parse().ok()).collect()
}

/// Compares the versions in two tags. `None` if they do not tell, as with a digest, `latest`, or `v3` beside `v3.7.1`.
pub fn compare_versions(image: &str, other: &str) -> Option<Ordering> {
    let version = version_of(image)?;
    let other_version = version_of(other)?;

    match version.iter().zip(&other_version).find(|(own, other)| own != other) {
        Some((own, other)) => Some(own.cmp(other)),
        None if version.len() == other_version.len() => Some(Ordering::Equal),
        None => None,
    }
}

pub(super) fn is_outdated(image: &str) -> bool {
    compare_versions(image, DEFAULT_IMAGE) == Some(Ordering::Less)
}

/// The image to run if nothing pins a version. `current` is the one that runs, or ran last.
pub(super) fn choose_unpinned<'a>(current: Option<&'a str>, imported: Option<&'a str>) -> &'a str {
    let Some(current) = current.or(imported) else { return DEFAULT_IMAGE };
    let is_imported = imported.map(ImageName::split).is_some_and(|imported| {
        let current = ImageName::split(current);
        current.tag == imported.tag && (current.tag.is_some() || current.digest == imported.digest)
    });

    match compare_versions(current, DEFAULT_IMAGE) {
        Some(Ordering::Greater) => current,
        // Any other image without a version is an edit, or a pin that the user has removed.
        None if is_imported => current,
        _ => DEFAULT_IMAGE,
    }
}

/// The image of Traefik's container in a Deployment or DaemonSet.
pub fn image_of(workload: &Value) -> Option<&str> {
    container_of(&workload["spec"]["template"]["spec"])?["image"].as_str()
}

pub(super) fn container_of(pod_spec: &Value) -> Option<&Value> {
    let containers = pod_spec.array_field("containers");
    containers.iter().find(|container| container["name"] == "traefik").or(containers.first())
}

/// The chart's values below `image` that name one.
pub(super) struct ImageValues {
    registry: Option<String>,
    repository: Option<String>,
    tag: Option<String>,
    digest: Option<String>,
}

impl ImageValues {
    /// Removes them from `values`.
    pub fn take(values: &mut Value) -> ImageValues {
        let [registry, repository, name, tag, digest] =
            ["image.registry", "image.repository", "image.name", "image.tag", "image.digest"]
                .map(|path| take(values, path).as_ref().map(text).filter(|part| !part.is_empty()));
        ImageValues { registry, repository: repository.or(name), tag, digest }
    }

    pub fn pins_version(&self) -> bool {
        self.tag.is_some() || self.digest.is_some()
    }

    /// `base`, with the parts that the values replace.
    pub fn apply_to(&self, base: &str) -> String {
        if self.registry.is_none() && self.repository.is_none() && !self.pins_version() {
            return base.to_owned();
        }

        let base = ImageName::split(base);
        let repository = match &self.registry {
            Some(registry) => format!("{registry}/{}", self.repository.as_deref().unwrap_or("traefik")),
            None => self.repository.as_deref().unwrap_or(base.repository).to_owned(),
        };

        // As in the chart, the digest wins over the tag.
        match (&self.digest, self.tag.as_deref().or(base.tag), base.digest) {
            (Some(digest), ..) => format!("{repository}@{digest}"),
            (None, Some(tag), _) => format!("{repository}:{tag}"),
            (None, None, Some(digest)) => format!("{repository}@{digest}"),
            (None, None, None) => format!("{repository}:latest"),
        }
    }
}

/// What the user should know about the image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ImageNotice {
    #[error(
        "Traefik stays at {0}, which is newer than the default {DEFAULT_IMAGE}, until a default is newer still; to go back, set \
         --traefik-image"
    )]
    KeptNewer(String),
    #[error(
        "Traefik stays at the imported {0}, whose version cannot be compared with the default {DEFAULT_IMAGE}, so Skiff never \
         upgrades it; to change that, start the servers once with --traefik-image {DEFAULT_IMAGE}"
    )]
    KeptUnknown(String),
    #[error(
        "Traefik's image {image} is older than the default {DEFAULT_IMAGE}, and may lack security fixes; {remedy}"
    )]
    Outdated { image: String, remedy: &'static str },
    #[error(
        "Traefik is not upgraded to {image} until these nodes have that image: {}; if they cannot pull it, put an archive of it \
         into their agent/images",
        nodes.join(", ")
    )]
    NotPulled { image: String, nodes: Vec<String> },
    #[error(
        "Traefik is not upgraded to {image}, because no pod can pull it first: {cause}; to go ahead, set --traefik-image"
    )]
    CannotPull { image: String, cause: String },
}

impl ImageNotice {
    /// For an image that the user has chosen.
    pub fn of_pinned(image: &str, remedy: &'static str) -> Option<ImageNotice> {
        is_outdated(image).then(|| ImageNotice::Outdated { image: image.to_owned(), remedy })
    }

    /// For the result of [`choose_unpinned`].
    pub fn of_unpinned(image: &str) -> Option<ImageNotice> {
        match compare_versions(image, DEFAULT_IMAGE) {
            Some(Ordering::Greater) => Some(ImageNotice::KeptNewer(image.to_owned())),
            Some(_) => None,
            None => Some(ImageNotice::KeptUnknown(image.to_owned())),
        }
    }

    /// The reason of its event.
    pub fn reason(&self) -> &'static str {
        match self {
            ImageNotice::KeptNewer(_) | ImageNotice::KeptUnknown(_) => "ImageKept",
            ImageNotice::Outdated { .. } => "ImageOutdated",
            ImageNotice::NotPulled { .. } | ImageNotice::CannotPull { .. } => "ImageNotPulled",
        }
    }
}
