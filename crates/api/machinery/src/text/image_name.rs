//! The parts of an image's name, by Docker's rules: `nginx` is `docker.io/library/nginx:latest`.

/// The registry of names that have none.
pub const DOCKER_HUB: &str = "docker.io";
/// Its earlier name.
pub const DOCKER_HUB_LEGACY: &str = "index.docker.io";

/// `[REGISTRY/]PATH[:TAG][@DIGEST]`, as it is written. No part has been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageName<'a> {
    /// All before the tag and the digest.
    pub repository: &'a str,
    /// The repository's first component, if that looks like a host.
    pub registry: Option<&'a str>,
    /// The rest of the repository.
    pub path: &'a str,
    /// Without its colon.
    pub tag: Option<&'a str>,
    /// Without its `@`.
    pub digest: Option<&'a str>,
}

impl<'a> ImageName<'a> {
    /// Splits any text.
    pub fn split(text: &'a str) -> Self {
        let (tagged, digest) =
            text.split_once('@').map_or((text, None), |(rest, digest)| (rest, Some(digest)));
        let (repository, tag) = match tagged.rsplit_once(':') {
            // A colon before a slash belongs to the registry's port.
            Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
            _ => (tagged, None),
        };

        let (registry, path) = match repository.split_once('/') {
            Some((first, path)) if looks_like_host(first) => (Some(first), path),
            _ => (None, repository),
        };
        Self { repository, registry, path, tag, digest }
    }

    /// The registry that it is pulled from.
    pub fn full_registry(&self) -> &'a str {
        match self.registry {
            None | Some(DOCKER_HUB_LEGACY) => DOCKER_HUB,
            Some(registry) => registry,
        }
    }

    /// The path in that registry.
    pub fn full_path(&self) -> String {
        let is_official = self.full_registry() == DOCKER_HUB && !self.path.contains('/');
        if is_official { format!("library/{}", self.path) } else { self.path.to_owned() }
    }

    /// The last component of the path, which usually names the program.
    pub fn base_name(&self) -> &'a str {
        self.path.rsplit_once('/').map_or(self.path, |(_, name)| name)
    }

    /// Whether it has neither a tag nor a digest, and so means `latest`.
    pub fn lacks_version(&self) -> bool {
        self.tag.is_none() && self.digest.is_none()
    }
}

/// A path has no upper-case letter, so a component with one can only be a host.
fn looks_like_host(component: &str) -> bool {
    component == "localhost" || component.contains(['.', ':']) || component.contains(char::is_uppercase)
}

/// The full name of an image's repository: `docker.io/library/nginx` for `nginx:1`.
pub fn repository_of(image: &str) -> String {
    let name = ImageName::split(image);
    format!("{}/{}", name.full_registry(), name.full_path())
}

/// A name with its tag: `nginx` is `nginx:latest`.
pub fn with_tag(image: &str) -> String {
    if ImageName::split(image).lacks_version() { format!("{image}:latest") } else { image.to_owned() }
}

/// An image's name as runtimes list it, with registry and tag. An ID stays as it is.
pub fn full_image_name(image: &str) -> String {
    if image.starts_with("sha256:") {
        return image.to_owned();
    }

    let version = &image[ImageName::split(image).repository.len()..];
    with_tag(&(repository_of(image) + version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_completed() {
        for (image, repository, version) in [
            ("nginx", "docker.io/library/nginx", ":latest"),
            ("docker.io/nginx:1", "docker.io/library/nginx", ":1"),
            ("nginx:1.2@sha256:00", "docker.io/library/nginx", ":1.2@sha256:00"),
            ("team/app:1", "docker.io/team/app", ":1"),
            ("index.docker.io/team/app", "docker.io/team/app", ":latest"),
            ("a.example:5000/team/app", "a.example:5000/team/app", ":latest"),
            ("localhost/app@sha256:00", "localhost/app", "@sha256:00"),
            ("[::1]:5000/app:1", "[::1]:5000/app", ":1"),
            ("Registry/app", "Registry/app", ":latest"),
        ] {
            assert_eq!(repository_of(image), repository);
            assert_eq!(full_image_name(image), format!("{repository}{version}"));
        }
        assert_eq!(full_image_name("sha256:00"), "sha256:00");
    }
}
