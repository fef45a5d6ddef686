//! Writes a transition of a volume to its PV.

use anyhow::{Context as _, Result};
use api_client::Api;
use api_client::errors::is_conflict;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::PostParams;

use super::state::LocalVolume;

const MAX_CONFLICTS: usize = 10;

pub type Transition<'a> = &'a (dyn Fn(&mut LocalVolume) -> Result<()> + Sync);

/// Applies `transition` to the PV as it is now, and returns the result.
pub async fn update(client: &kube::Client, name: &str, transition: Transition<'_>) -> Result<LocalVolume> {
    let api = Api::<PersistentVolume>::all(client.clone());
    let mut conflicts = 0;
    loop {
        let mut volume = LocalVolume::new(api.get(name).await?)?;
        let before = volume.encode();
        transition(&mut volume)?;

        let after = volume.encode();
        if after == before {
            return Ok(volume);
        }
        match api.replace(name, &PostParams::default(), &after).await {
            Err(error) if is_conflict(&error) && conflicts < MAX_CONFLICTS => conflicts += 1,
            written => return LocalVolume::new(written.context("cannot write the PersistentVolume")?),
        }
    }
}
