//! Image names, completed by Docker's rules: `nginx` is `docker.io/library/nginx:latest`.

use std::fmt;

use api_machinery::image_name::ImageName;

use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::registries::Host;

const MAX_PATH_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

#[derive(Clone)]
pub struct Reference {
    /// `REGISTRY/PATH`.
    pub repository: String,
    pub registry: Host,
    pub path: String,
    pub version: Version,
}

#[derive(Clone)]
pub enum Version {
    Tag(String),
    /// A tag beside a digest has no meaning, and is dropped.
    Digest(Digest),
}

impl Version {
    /// As in the URL of its manifest.
    pub fn to_name(&self) -> String {
        match self {
            Version::Tag(tag) => tag.clone(),
            Version::Digest(digest) => digest.to_string(),
        }
    }
}

impl Reference {
    pub fn parse(name: &str) -> Result<Reference> {
        let invalid = |reason| Error::InvalidReference { name: name.chars().take(512).collect(), reason };
        let parts = ImageName::split(name);
        let digest = parts.digest.map(Digest::parse).transpose()?;
        let tag = parts.tag.unwrap_or("latest");
        if !is_valid_tag(tag) {
            return Err(invalid("a tag has up to 128 letters, digits, dots, dashes and underscores"));
        }

        let (domain, path) = (parts.full_registry(), parts.full_path());
        if !is_valid_path(parts.path) {
            return Err(invalid("a repository has up to 255 lower-case letters, digits and separators"));
        }
        let registry =
            Host::parse_concrete(domain).ok_or_else(|| invalid("a registry is HOST or HOST:PORT"))?;

        let version = match digest {
            Some(digest) => Version::Digest(digest),
            None => Version::Tag(tag.to_owned()),
        };
        Ok(Reference { repository: format!("{domain}/{path}"), registry, path, version })
    }

    pub fn with_digest(&self, digest: Digest) -> Reference {
        Reference { version: Version::Digest(digest), ..self.clone() }
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.version {
            Version::Tag(tag) => write!(formatter, "{}:{tag}", self.repository),
            Version::Digest(digest) => write!(formatter, "{}@{digest}", self.repository),
        }
    }
}

fn is_valid_tag(tag: &str) -> bool {
    (1..=MAX_TAG_BYTES).contains(&tag.len())
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

pub fn is_valid_path(path: &str) -> bool {
    path.len() <= MAX_PATH_BYTES && path.split('/').all(is_valid_component)
}

fn is_valid_component(text: &str) -> bool {
    let is_alphanumeric = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

fn is_separator(text: &str) -> bool {
    matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_completed_or_refused() {
        let complete = |name: &str| Reference::parse(name).expect(name).to_string();
        assert_eq!(complete("nginx"), "docker.io/library/nginx:latest");
        assert_eq!(complete("index.docker.io/a--b/c__d:V1"), "docker.io/a--b/c__d:V1");
        assert_eq!(complete("localhost/a"), "localhost/a:latest");
        assert_eq!(complete("[::1]:5000/a"), "[::1]:5000/a:latest");
        let digest = Digest::of(b"");
        assert_eq!(complete(&format!("a.io/b:1@{digest}")), format!("a.io/b@{digest}"));
        for name in ["", "Nginx", "a:", "a/../b", "a?b", "a.io/", "a@sha256:1", "http://a/b", "a:b\n"] {
            assert!(Reference::parse(name).is_err(), "{name}");
        }
    }
}
