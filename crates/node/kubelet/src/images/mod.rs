//! The image manager: pull policy, and pulls with credentials and backoff.
//!
//! This part also owns credentials, garbage collection, and the images that arrive as archives. It starts no container, and knows
//! no volume.

pub(crate) mod archives;
pub mod credentials;
pub(crate) mod gc;
mod pull_records;
mod pull_secrets;
pub mod push;
mod rewritten_pulls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use api_client::Context;
use api_client::events::EventType;
use api_client::rate_limit::RateLimiter;
use api_machinery::image_name::ImageName;
use api_machinery::image_name::with_tag;
use cri::messages::{Image, ImageSpec, PodSandboxConfig, PullImageRequest};
use host::process::LinuxRunner;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};
use managed_runtime::containerd::additions::Rewrites;
use offload::Mutex;
use offload::keyed_lock::KeyedLock;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::archives::ArchivedImages;
use self::credentials::{CredentialProviders, Credentials, NodeDockerConfig};
use self::pull_records::{Access, PullRecords};
use self::rewritten_pulls::RewrittenPulls;
use crate::config::Config;
use crate::rules::lifecycle::{Backoff, Waiting, go_duration};
use crate::rules::pod::{is_saved_copy, uid};
use crate::shared::events::EventRecorder;
use crate::shared::object_cache::ObjectCache;
use crate::shared::runtime::{Progress, Runtime};
use crate::shared::tokens::TokenManager;

/// The delay before a pull's first progress event. It doubles after each one.
const FIRST_PROGRESS_DELAY: Duration = Duration::from_secs(10);
/// A failure is forgotten after this time without an attempt: twice the longest delay.
const BACKOFF_EXPIRY: SignedDuration = SignedDuration::from_mins(10);

#[derive(Debug, Clone, Default)]
struct PullBackoff {
    backoff: Backoff,
    failed_at: Option<Timestamp>,
    error: String,
}

impl PullBackoff {
    fn until(&self) -> Option<Timestamp> {
        self.backoff.until(self.failed_at?)
    }
}

/// A pod's UID and an image. One pod's lack of access must not delay other pods.
type BackoffKey = (String, String);

fn backoff_key(pod: &Pod, image: &str) -> BackoffKey {
    (uid(pod).to_owned(), with_tag(image))
}

pub(crate) struct ImageManager {
    context: Context,
    runtime: Arc<dyn Runtime>,
    events: EventRecorder,
    objects: Arc<ObjectCache>,
    tokens: Arc<TokenManager>,
    providers: CredentialProviders,
    docker_config: NodeDockerConfig,
    pull_slots: Semaphore,
    pull_rate: RateLimiter,
    pull_records: PullRecords,
    archived: ArchivedImages,
    rewritten: RewrittenPulls,
    backoffs: Mutex<BTreeMap<BackoffKey, PullBackoff>>,
    /// Held while an image is pulled.
    locks: KeyedLock<String>,
}

pub(crate) struct ImageRequest<'a> {
    pub name: &'a str,
    pub policy: Option<&'a str>,
    /// The container that it is for; none when it is a volume.
    pub container: Option<&'a str>,
}

impl<'a> ImageRequest<'a> {
    pub fn of(container: &'a Container) -> Self {
        Self {
            name: container.image.as_deref().unwrap_or_default(),
            policy: container.image_pull_policy.as_deref(),
            container: Some(&container.name),
        }
    }

    /// Whether a pull is wanted although the image may be there.
    fn is_always_pulled(&self) -> bool {
        match self.policy {
            Some(policy) => policy == "Always",
            None => with_tag(self.name).ends_with(":latest"),
        }
    }

    fn record_event(&self, events: &EventRecorder, pod: &Pod, kind: EventType, reason: &str, note: &str) {
        match self.container {
            Some(container) => events.container_event(pod, container, kind, reason, note),
            None => events.pod_event(pod, kind, reason, note),
        }
    }
}

/// Whether this is a valid image reference: `[host[:port]/]path[:tag][@digest]`, with a lower-case path.
pub(crate) fn is_valid_reference(name: &str) -> bool {
    let ImageName { repository, registry, path, tag, digest } = ImageName::split(name);
    repository.len() <= 512
        && registry.is_none_or(is_valid_host)
        && path.split('/').all(is_valid_path_component)
        && tag.is_none_or(is_valid_tag)
        && digest.is_none_or(is_valid_digest)
}

fn is_valid_host(host: &str) -> bool {
    let after_ipv6_address = host.rsplit(']').next().unwrap_or(host);
    let port = after_ipv6_address.rsplit_once(':').map_or("", |(_, port)| port);
    port.bytes().all(|byte| byte.is_ascii_digit())
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-[]".contains(&byte))
}

fn is_valid_path_component(component: &str) -> bool {
    let is_lower_or_digit = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    component.bytes().next().is_some_and(is_lower_or_digit)
        && component.bytes().last().is_some_and(is_lower_or_digit)
        && component.bytes().all(|byte| is_lower_or_digit(byte) || b"._-".contains(&byte))
}

fn is_valid_tag(tag: &str) -> bool {
    let is_word_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    tag.len() <= 128
        && tag.bytes().next().is_some_and(is_word_byte)
        && tag.bytes().all(|byte| is_word_byte(byte) || b".-".contains(&byte))
}

fn is_valid_digest(digest: &str) -> bool {
    let Some((_algorithm, hex)) = digest.split_once(':') else { return false };
    hex.len() >= 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// As upstream, names the most common mistake, with the repository as Docker Hub would have it.
pub(crate) fn invalid_reference_reason(name: &str) -> String {
    let path = ImageName::split(name).full_path();
    if path.contains(char::is_uppercase) {
        format!("invalid reference format: repository name ({path}) must be lowercase")
    } else {
        "invalid reference format".to_owned()
    }
}

impl ImageManager {
    /// Fails if the pull records of earlier kubelets cannot be read.
    pub fn new(
        context: Context,
        config: &Config,
        runtime: Arc<dyn Runtime>,
        events: EventRecorder,
        objects: Arc<ObjectCache>,
        tokens: Arc<TokenManager>,
        archived: ArchivedImages,
    ) -> std::io::Result<Self> {
        Ok(Self {
            context,
            runtime,
            events,
            objects,
            tokens,
            providers: CredentialProviders::new(config.credential_providers.clone(), Arc::new(LinuxRunner)),
            docker_config: NodeDockerConfig::of_node(&config.data_dir),
            pull_slots: Semaphore::new(config.parallel_pulls.min(Semaphore::MAX_PERMITS)),
            pull_rate: RateLimiter::new(config.timing.pull_rate),
            pull_records: PullRecords::open(config.pull_records_file())?,
            archived,
            rewritten: RewrittenPulls::new(config),
            backoffs: Mutex::default(),
            locks: KeyedLock::default(),
        })
    }

    fn backoff_error(&self, key: &BackoffKey, now: Timestamp) -> Option<String> {
        let backoffs = self.backoffs.lock();
        let backoff = backoffs.get(key)?;
        (backoff.until()? > now).then(|| backoff.error.clone())
    }

    pub fn backoff_until(&self, pod: &Pod, image: &str) -> Option<Timestamp> {
        self.backoffs.lock().get(&backoff_key(pod, image))?.until()
    }

    fn record_pull_failure(&self, key: BackoffKey, error: String, now: Timestamp) {
        let mut table = self.backoffs.lock();
        // Expire the entries of deleted pods.
        table.retain(|_, backoff| {
            backoff.failed_at.is_some_and(|failed_at| now.duration_since(failed_at) < BACKOFF_EXPIRY)
        });

        let entry = table.entry(key).or_default();
        entry.backoff = entry.backoff.next(now, now);
        entry.failed_at = Some(now);
        entry.error = error;
    }

    fn clear_backoff(&self, key: &BackoffKey) {
        self.backoffs.lock().remove(key);
    }

    /// Pulls the image if its pull policy requires that, and returns the runtime's record of it.
    /// The events and reasons are those of upstream's `EnsureImageExists`.
    pub async fn ensure_image(
        &self,
        pod: &Pod,
        request: &ImageRequest<'_>,
        sandbox: &PodSandboxConfig,
    ) -> Result<Image, Waiting> {
        let name = request.name;
        let event =
            |kind, reason: &str, note: String| request.record_event(&self.events, pod, kind, reason, &note);

        // Under a mirror's alias, a pod could use an image that another pod's credentials are pulling.
        if !is_valid_reference(name) || Rewrites::is_alias(name) {
            let reason = invalid_reference_reason(name);
            let message = format!(
                "Failed to apply default image tag {name:?}: couldn't parse image name {name:?}: {reason}"
            );
            event(EventType::Warning, "InspectFailed", message.clone());
            return Err(Waiting::new("InvalidImageName", message));
        }

        let started_at = Instant::now();
        // Before the lock: an image that is present does not wait for another pod's pull of its name.
        if let Some(image) = self.usable_without_pull(pod, request).await? {
            return Ok(image);
        }

        let _lock = self.locks.lock(with_tag(name)).await;
        // The pull that held the lock may have brought it.
        if let Some(image) = self.usable_without_pull(pod, request).await? {
            return Ok(image);
        }

        let key = backoff_key(pod, name);
        if let Some(error) = self.backoff_error(&key, self.context.clock.now()) {
            event(EventType::Normal, "BackOff", format!("Back-off pulling image {name:?}"));
            event(EventType::Warning, "Failed", "Error: ImagePullBackOff".to_owned());
            let message = format!("Back-off pulling image {name:?}: ErrImagePull: {error}");
            return Err(Waiting::new("ImagePullBackOff", message));
        }

        event(EventType::Normal, "Pulling", format!("Pulling image {name:?}"));
        match self.pull(pod, request, sandbox).await {
            Ok((image, took)) => {
                self.clear_backoff(&key);
                let took = go_duration(took);
                let waited = go_duration(started_at.elapsed());
                let note = format!(
                    "Successfully pulled image {name:?} in {took} ({waited} including waiting). Image size: {} bytes.",
                    image.size
                );
                event(EventType::Normal, "Pulled", note);
                Ok(image)
            }
            Err(error) => {
                event(EventType::Warning, "Failed", format!("Failed to pull image {name:?}: {error}"));
                event(EventType::Warning, "Failed", "Error: ErrImagePull".to_owned());
                self.record_pull_failure(key, error.to_string(), self.context.clock.now());
                Err(Waiting::new("ErrImagePull", error.to_string()))
            }
        }
    }

    /// The image on the node, if the pull policy and the pod's credentials allow using it. `None` if it must be pulled.
    async fn usable_without_pull(
        &self,
        pod: &Pod,
        request: &ImageRequest<'_>,
    ) -> Result<Option<Image>, Waiting> {
        // A node without a server probably has no registry either, and runs what it ran before.
        if request.is_always_pulled() && !is_saved_copy(pod) {
            return Ok(None);
        }

        let name = request.name;
        let tagged_name = with_tag(name);
        let found = self.find_or_restore(&tagged_name).await.map_err(|error| {
            let message = format!("Failed to inspect image {name:?}: {error}");
            Waiting::new("ImageInspectError", message)
        })?;

        if let Some(image) = found
            && self.may_use(pod, &tagged_name, &image).await
        {
            let note =
                format!("Container image {name:?} already present on machine and can be accessed by the pod");
            request.record_event(&self.events, pod, EventType::Normal, "Pulled", &note);
            return Ok(Some(image));
        }

        if request.policy == Some("Never") {
            let message = format!("Container image {name:?} is not present with pull policy of Never");
            request.record_event(&self.events, pod, EventType::Warning, "ErrImageNeverPull", &message);
            return Err(Waiting::new("ErrImageNeverPull", message));
        }
        Ok(None)
    }

    /// An image that was damaged or removed comes back from its archive, since the node may have no registry.
    async fn find_or_restore(&self, name: &str) -> anyhow::Result<Option<Image>> {
        let found = self.runtime.image(name).await?;
        if found.is_none() && self.archived.restore(name).await {
            return Ok(self.runtime.image(name).await?);
        }
        Ok(found)
    }

    async fn may_use(&self, pod: &Pod, name: &str, image: &Image) -> bool {
        match self.pull_records.access(name, image) {
            Access::Everybody => true,
            Access::Holders(holders) => {
                let candidates = self.credentials(pod, name).await;
                candidates
                    .iter()
                    .filter_map(|credentials| credentials.holder.as_ref())
                    .any(|holder| holders.contains(holder))
            }
        }
    }

    /// Pulls an image and records the credentials that worked. Also returns the duration.
    async fn pull(
        &self,
        pod: &Pod,
        request: &ImageRequest<'_>,
        sandbox: &PodSandboxConfig,
    ) -> anyhow::Result<(Image, Duration)> {
        let name = with_tag(request.name);
        let pull_records = &self.pull_records;
        let _permit = self.pull_slots.acquire().await?;
        self.pull_rate.acquire().await;

        let started_at = Instant::now();
        let candidates = self.credentials(pod, &name).await;
        if candidates.iter().any(|credentials| credentials.holder.is_some()) {
            let present = self.runtime.image(&name).await?;
            pull_records.record_intent(&name, present.as_ref()).map_err(|error| {
                anyhow!("Failed to record image pull intent for container image {:?}: {error}", request.name)
            })?;
        }

        let accepted = match self.pull_with_each_credential(pod, request, sandbox, candidates).await {
            Ok(accepted) => accepted,
            Err(error) => {
                pull_records.record_failure(&name)?;
                return Err(error);
            }
        };
        let image =
            self.runtime.image(&name).await?.context("the runtime does not list the image that it pulled")?;
        let took = started_at.elapsed();

        let present = self.runtime.images().await?;
        let holder = accepted.and_then(|accepted| accepted.holder);
        pull_records.record_success(&name, &image, holder, &present)?;
        Ok((image, took))
    }

    /// Tries each of the credentials, or none if there are none. Returns those that worked.
    async fn pull_with_each_credential(
        &self,
        pod: &Pod,
        request: &ImageRequest<'_>,
        sandbox: &PodSandboxConfig,
        all_credentials: Vec<Credentials>,
    ) -> anyhow::Result<Option<Credentials>> {
        let name = with_tag(request.name);
        // Runtimes pass the pod's annotations on to snapshotters that pull lazily.
        let annotations = pod.metadata.annotations.clone().unwrap_or_default();
        let image = ImageSpec { image: name.clone(), annotations, ..ImageSpec::default() };

        let mut candidates: Vec<_> = all_credentials.into_iter().map(Some).collect();
        if candidates.is_empty() {
            candidates.push(None);
        }
        let report = |progress| {
            let note = format!("Pulling image {:?}: {progress}", request.name);
            request.record_event(&self.events, pod, EventType::Normal, "Pulling", &note);
        };

        let mut errors = Vec::new();
        for credentials in candidates {
            let cri_request = PullImageRequest {
                image: Some(image.clone()),
                auth: credentials.as_ref().map(|credentials| credentials.auth.clone()),
                sandbox_config: Some(sandbox.clone()),
            };
            match self.pull_with_rewrites(&name, cri_request, report).await {
                Ok(()) => return Ok(credentials),
                // Upstream omits this code, which says nothing.
                Err(cri::Error::Failed { code: "Unknown", message }) => errors.push(message),
                Err(error) => errors.push(error.to_string()),
            }
        }

        // The first credentials are the pod's own, and their error is the one that its author needs.
        errors.dedup();
        if errors.len() > 1 {
            bail!("[{}]", errors.join(", "));
        }
        bail!(errors.concat())
    }

    /// Pulls, and reports progress periodically.
    async fn pull_with_progress(
        &self,
        name: &str,
        request: PullImageRequest,
        report: impl Fn(Progress),
    ) -> Result<(), cri::Error> {
        let mut pull = self.runtime.pull(request);
        let mut delay = FIRST_PROGRESS_DELAY;
        loop {
            if let Ok(response) = tokio::time::timeout(delay, &mut pull).await {
                return response.map(drop);
            }

            delay *= 2;
            match self.runtime.progress(name).await {
                Ok(Some(progress)) => report(progress),
                Ok(None) => {}
                // The pull continues regardless.
                Err(error) => tracing::debug!(%error, name, "failed to get image pull progress"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_their_tag() {
        let cases = [
            ("nginx", "nginx:latest"),
            ("nginx:1", "nginx:1"),
            ("host:5000/nginx", "host:5000/nginx:latest"),
            ("a/b@sha256:00", "a/b@sha256:00"),
        ];
        for (image, tagged_name) in cases {
            assert_eq!(with_tag(image), tagged_name);
        }
    }

    #[test]
    fn invalid_image_names_are_not_pulled() {
        let digest = format!("nginx@sha256:{}", "0".repeat(64));
        for good in [
            "nginx",
            "nginx:1.22",
            "a/b/c:v1_2-x",
            "host.example:5000/a__b/c-d.e:T",
            "localhost/x",
            "[fd00::a]/x",
            "[fd00::a]:5000/x",
            &digest,
        ] {
            assert!(is_valid_reference(good), "{good}");
        }
        let bad = [
            "",
            "Nginx",
            "a b",
            " a",
            "a:",
            "a:b:c",
            "a//b",
            "/a",
            "a/",
            "-a",
            "a:-x",
            "a@sha256:12",
            "a@b",
            "a:1host/b:2",
            "[fd00::a]:b/x",
        ];
        for bad in bad {
            assert!(!is_valid_reference(bad), "{bad}");
        }
    }

    #[test]
    fn an_upper_case_repository_is_named() {
        assert!(invalid_reference_reason("Web:1").ends_with("(library/Web) must be lowercase"));
        assert!(invalid_reference_reason("r.example:5000/Web").ends_with("(Web) must be lowercase"));
        assert_eq!(invalid_reference_reason("a b:Tag"), "invalid reference format");
    }
}
