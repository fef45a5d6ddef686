//! Registry credentials for a pod's image pulls.

use api_client::events::EventType;
use api_machinery::image_name::repository_of;
use k8s_openapi::api::core::v1::Pod;
use prost::Message as _;
use sha2::{Digest, Sha256};

use super::ImageManager;
use crate::images::credentials::{Credentials, credentials_in_secret};
use crate::rules::pod::{namespace, spec};
use crate::shared::object_cache::Cached;

impl ImageManager {
    /// Credentials for an image in the order in which they are tried: the pod's own come first.
    pub(super) async fn credentials(&self, pod: &Pod, image: &str) -> Vec<Credentials> {
        let repository = repository_of(image);
        let mut secret_auths = Vec::new();
        for reference in spec(pod).image_pull_secrets.iter().flatten() {
            match self.objects.secret(namespace(pod), &reference.name).await {
                Cached::Found(secret) => secret_auths.extend(credentials_in_secret(&secret, &repository)),
                Cached::Missing | Cached::Unread => {
                    let note = format!(
                        "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                        reference.name
                    );
                    self.events.pod_event(pod, EventType::Warning, "FailedToRetrieveImagePullSecret", note);
                }
            }
        }

        let mut credentials = Vec::new();
        for auth in secret_auths {
            // The holder is written to the pull records on disk, so it is only a hash of the secret.
            let holder = hex::encode(Sha256::digest(auth.encode_to_vec()));
            credentials.push(Credentials { holder: Some(holder), auth });
        }

        credentials.extend(self.providers.credentials(&self.context, &self.tokens, pod, &repository).await);
        for auth in self.docker_config.credentials(&repository) {
            credentials.push(Credentials { holder: None, auth });
        }
        credentials
    }
}
