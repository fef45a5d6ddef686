//! Pulls an image under the name that `rewrite` in `registries.yaml` gives it, and then gives it its own name back.

use std::path::PathBuf;
use std::time::Duration;

use api_machinery::image_name::repository_of;
use cri::messages::{Image, PullImageRequest};
use host::process::{Command, LinuxRunner, Runner as _};
use managed_runtime::containerd::Layout;
use managed_runtime::containerd::additions::Rewrites;
use offload::keyed_lock::KeyedLock;
use transport::retry::Backoff;

use super::ImageManager;
use crate::config::Config;
use crate::shared::runtime::Progress;

/// containerd's CRI plugin learns of new names through events.
const RENAME_TIMEOUT: Duration = Duration::from_secs(30);
const RENAME_BACKOFF: Backoff = Backoff::from_millis(10, 500);

pub(super) struct RewrittenPulls {
    rewrites: Rewrites,
    socket: PathBuf,
    /// By the repository on the mirror: two tags of one image share the name with its digest.
    locks: KeyedLock<String>,
}

impl RewrittenPulls {
    pub fn new(config: &Config) -> Self {
        // The built-in runtime rewrites names itself.
        let rewrites = if config.runs_builtin_runtime() {
            Rewrites::default()
        } else {
            config.containerd_additions.rewrites.clone()
        };
        Self { rewrites, socket: Layout::under(&config.data_dir).socket, locks: KeyedLock::default() }
    }

    /// Runs `ctr images`, because the CRI has no calls to tag or untag an image.
    async fn ctr_images(&self, arguments: &[&str]) -> Result<(), cri::Error> {
        let command = Command::new("ctr")
            .args(["--address".as_ref(), self.socket.as_os_str()])
            .args(["--namespace", "k8s.io", "images"])
            .args(arguments);
        let output = LinuxRunner.run(&command).await;
        output.map(drop).map_err(|error| pull_error(format!("failed to rename the pulled image: {error}")))
    }
}

fn pull_error(message: String) -> cri::Error {
    cri::Error::Failed { code: "Unknown", message }
}

/// `:TAG` or `@DIGEST` of a name that has one. A digest wins.
fn tag_or_digest(name: &str) -> &str {
    &name[name.find('@').or_else(|| name.rfind(':')).unwrap_or(name.len())..]
}

fn names_in_repository<'a>(image: &'a Image, wanted: &'a str) -> impl Iterator<Item = &'a str> {
    let names = image.repo_tags.iter().chain(&image.repo_digests).map(String::as_str);
    names.filter(move |name| repository_of(name) == wanted)
}

impl ImageManager {
    /// Pulls `name`, first under its rewritten name if it has one. As in k3s, the registry itself gets the original name.
    pub(super) async fn pull_with_rewrites(
        &self,
        name: &str,
        request: PullImageRequest,
        report: impl Fn(Progress) + Copy,
    ) -> Result<(), cri::Error> {
        let rewrites = &self.rewritten.rewrites;
        let Some(on_mirror) = rewrites.repository_on_mirror(&repository_of(name)) else {
            return self.pull_with_progress(name, request, report).await;
        };

        let Err(error) = self.pull_and_rename(name, &on_mirror, request.clone(), report).await else {
            return Ok(());
        };
        if rewrites.mirrors_only {
            return Err(error);
        }

        tracing::info!(%error, name, "failed to pull an image under its rewritten name; trying its own");
        let outcome = self.pull_with_progress(name, request, report).await;
        outcome.map_err(|second| pull_error(format!("{second}; under its rewritten name: {error}")))
    }

    async fn pull_and_rename(
        &self,
        name: &str,
        on_mirror: &str,
        mut request: PullImageRequest,
        report: impl Fn(Progress),
    ) -> Result<(), cri::Error> {
        let _lock = self.rewritten.locks.lock(on_mirror.to_owned()).await;
        let rewritten = format!("{on_mirror}{}", tag_or_digest(name));
        request.image.get_or_insert_default().image.clone_from(&rewritten);
        self.pull_with_progress(&rewritten, request, report).await?;
        let Some(pulled) = self.runtime.image(&rewritten).await? else {
            return Err(pull_error(format!("the runtime does not list {rewritten}")));
        };

        let own = repository_of(name);
        let mut removal = vec!["remove"];
        for alias in names_in_repository(&pulled, on_mirror) {
            let own_name = format!("{own}{}", tag_or_digest(alias));
            self.rewritten.ctr_images(&["tag", "--force", alias, &own_name]).await?;
            removal.push(alias);
        }
        self.rewritten.ctr_images(&removal).await?;

        let renamed = async {
            let mut backoff = RENAME_BACKOFF;
            loop {
                let image = self.runtime.image(name).await?.filter(|image| image.id == pulled.id);
                if image.is_some_and(|image| names_in_repository(&image, on_mirror).next().is_none()) {
                    return Ok(());
                }
                backoff.wait().await;
            }
        };
        match tokio::time::timeout(RENAME_TIMEOUT, renamed).await {
            Ok(result) => result,
            Err(_) => Err(pull_error(format!("the runtime does not list {rewritten} as {name}"))),
        }
    }
}
