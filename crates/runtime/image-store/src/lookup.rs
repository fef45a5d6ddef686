//! Asks a registry whether it has an image, and for which platforms. Nothing is stored, and no layer is downloaded.

use std::time::Duration;

use cri::messages::AuthConfig;
use futures::future::BoxFuture;

use crate::error::{Error, Result};
use crate::logins;
use crate::manifest::{Document, MAX_DOCUMENT_BYTES, parse_json};
use crate::platform::Platform;
use crate::reference::{Reference, Version};
use crate::registries::Registries;
use crate::registry_client::{Repository, locations_of};

const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// What a registry has under a name.
#[derive(Clone, Debug)]
pub struct Offer {
    /// Whether it is served without credentials.
    pub is_public: bool,
    platforms: Vec<Platform>,
}

impl Offer {
    /// An image for Linux on these architectures, by Go's names.
    pub fn new(architectures: &[&str], is_public: bool) -> Offer {
        let platform = |architecture: &&str| Platform {
            os: "linux".into(),
            architecture: (*architecture).into(),
            variant: None,
        };
        Offer { is_public, platforms: architectures.iter().map(platform).collect() }
    }

    /// Whether a Linux node can run it. An image that names no architecture suits all.
    pub fn runs_on(&self, architecture: &str) -> bool {
        let suits = |platform: &Platform| {
            (platform.is_linux() && platform.architecture.is_empty())
                || platform.rank_on(architecture).is_some()
        };
        self.platforms.iter().any(suits)
    }
}

/// Tries without credentials first, and then with those of the user's `docker login`.
pub fn look_up(name: &str) -> BoxFuture<'_, Result<Offer>> {
    Box::pin(async move {
        let image = Reference::parse(name)?;
        let refusal = match find_platforms(&image, None).await {
            Ok(platforms) => return Ok(Offer { is_public: true, platforms }),
            Err(error) => error,
        };

        // Some registries respond with 404 for a private repository.
        let Some(login) = logins::find(&image).await.map_err(Error::Configuration)? else {
            return Err(refusal);
        };
        Ok(Offer { is_public: false, platforms: find_platforms(&image, Some(&login)).await? })
    })
}

fn find_platforms<'a>(
    image: &'a Reference,
    auth: Option<&'a AuthConfig>,
) -> BoxFuture<'a, Result<Vec<Platform>>> {
    Box::pin(async move {
        let registries = Registries::default();
        let mut failures = Vec::new();
        for location in locations_of(image, &registries, false)? {
            if location.is_useless_after(&failures) {
                continue;
            }

            let repository = Repository::new(&location, &image.registry, auth, &registries, STALL_TIMEOUT)?;
            match read_platforms(&repository, &image.version).await {
                Ok(platforms) => return Ok(platforms),
                Err(error) => failures.push(error),
            }
        }
        Err(Error::AllEndpointsFailed(failures))
    })
}

async fn read_platforms(repository: &Repository<'_>, version: &Version) -> Result<Vec<Platform>> {
    let manifest = match Document::parse(&repository.read_manifest(&version.to_name()).await?)? {
        Document::Manifest(manifest) => manifest,
        Document::Index(entries) => {
            return Ok(entries.into_iter().map(|entry| entry.platform.unwrap_or_default()).collect());
        }
    };

    let config =
        repository.open_blob(&manifest.config.digest, 0).await?.read_body(MAX_DOCUMENT_BYTES).await?;
    manifest.config.verify(&config)?;
    Ok(vec![parse_json("image configuration", &config)?])
}
