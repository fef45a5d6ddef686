//! Volumes of pods: made before containers start, refreshed while they run, given back at the end. What is not in the
//! list of kinds below is refused in words; nothing is attached or provisioned here, and drivers mount what is theirs.

mod anchors;
mod claims;
mod empty_dir;
mod env_files;
mod images;
mod mounts;
mod ownership;
mod payload;

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Pod, PodCertificateProjection, ProjectedVolumeSource, Volume, VolumeProjection,
};

pub(crate) use claims::claim_name;
pub(crate) use env_files::env_files;
pub(crate) use images::{ByRuntime, provide as provide_images};
pub(crate) use mounts::{MountParts, container_mounts, termination_file};
pub(crate) use ownership::apply_fs_group;

use self::empty_dir::Medium;
use self::payload::{Access, Files, Style};
use crate::csi;
use crate::devices::own_place;
use crate::lifecycle::uid;
use crate::objects::Known;
use crate::podspec::{ConfigError, Downward, namespace, spec};
use crate::shared::{FIRST_READ, Shared};
use crate::tokens::Wanted;

/// Why a volume is not there.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("MountVolume.SetUp failed for volume {volume:?} : {reason}")]
    SetUp { volume: String, reason: String },
    /// It is not known yet what the volume is.
    #[error(
        "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], failed to process \
         volumes=[{volume}]: {reason}"
    )]
    Unprocessed { volume: String, reason: String },
}

/// Where a volume of the pod is on the node.
pub(crate) fn volume_path(pod_dir: &Path, volume: &Volume) -> PathBuf {
    if let Some(path) = &volume.host_path {
        return own_place(pod_dir, Path::new(&path.path));
    }
    let place = volume_place(pod_dir, volume);
    if volume.csi.is_some() {
        return place.join("mount");
    }
    if claims::is_claimed(volume) { std::fs::read_link(&place).unwrap_or(place) } else { place }
}

/// What a volume has of the pod's own directory.
fn volume_place(pod_dir: &Path, volume: &Volume) -> PathBuf {
    let kind = if volume.config_map.is_some() {
        "configmap"
    } else if volume.secret.is_some() {
        "secret"
    } else if volume.downward_api.is_some() {
        "downward-api"
    } else if volume.projected.is_some() {
        "projected"
    } else if volume.image.is_some() {
        "image"
    } else if volume.csi.is_some() {
        "csi"
    } else if claims::is_claimed(volume) {
        "claim"
    } else {
        "empty-dir"
    };
    pod_dir.join("volumes").join(format!("kubernetes.io~{kind}")).join(&volume.name)
}

/// Makes or refreshes all volumes of the pod. Returns when the first of them must be refreshed.
pub(crate) async fn prepare(
    shared: &Shared,
    pod: &Pod,
    pod_ips: &[String],
) -> Result<Option<Timestamp>, VolumeError> {
    let mut refresh: Option<Timestamp> = None;
    let mut first_error = None;
    for volume in spec(pod).volumes.iter().flatten() {
        let prepared = if claims::is_claimed(volume) {
            let place = volume_place(&shared.pod_dir(uid(pod)), volume);
            claims::prepare(shared, pod, volume, &place).await.map(|()| None)
        } else {
            let prepared = prepare_one(shared, pod, pod_ips, volume).await;
            prepared.map_err(|reason| VolumeError::SetUp { volume: volume.name.clone(), reason })
        };
        // A deleted ConfigMap must not stop the other volumes, such as the token's, from being refreshed.
        match prepared {
            Ok(due) => refresh = refresh.into_iter().chain(due).min(),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map_or(Ok(refresh), Err)
}

async fn prepare_one(
    shared: &Shared,
    pod: &Pod,
    pod_ips: &[String],
    volume: &Volume,
) -> Result<Option<Timestamp>, String> {
    let path = volume_path(&shared.pod_dir(uid(pod)), volume);
    if let Some(source) = &volume.host_path {
        host_path(&path, source.type_.as_deref().unwrap_or_default())?;
        return Ok(None);
    }
    // Images are pulled when the first container that has them is made: it is what waits for them.
    if volume.image.is_some() {
        return Ok(None);
    }
    if let Some(wanted) = csi::of_pod(pod, volume) {
        if !csi::is_published(shared, &path).map_err(|error| error.to_string())?.unwrap_or(false) {
            csi::publish(shared, pod, &wanted).await?;
        }
        return Ok(None);
    }
    if let Some(source) = &volume.empty_dir {
        empty_dir::set_up(shared, pod, source, &path)?;
        return Ok(None);
    }
    let gathered = gather(shared, pod, pod_ips, volume).await.map_err(|error| error.to_string())?;
    let Some((mut files, refresh)) = gathered else { return Err(unsupported(volume)) };
    if ownership::fs_group(pod).is_some() {
        files.values_mut().for_each(|file| file.mode |= 0o440);
    }
    let secret = volume.secret.is_some() || volume.projected.is_some();
    let medium = if secret { Medium::Memory { size: None } } else { Medium::Disk };
    let mode = if volume.config_map.is_some() { 0o777 } else { 0o1777 };
    let generation = format!("{:016x}", shared.context.entropy.u64());
    empty_dir::create(shared, &path, medium)
        .and_then(|_| ownership::set_root(pod, &path, mode))
        .and_then(|()| host::files::project(&path, &files, &generation))
        .map_err(|error| error.to_string())?;
    Ok(refresh)
}

/// The error for a volume type that this kubelet cannot mount.
fn unsupported(volume: &Volume) -> String {
    let fields = serde_json::json!(volume);
    let kind = fields.as_object().and_then(|fields| fields.keys().find(|field| *field != "name"));
    format!(
        "volume type {:?} is not supported; use configMap, csi, downwardAPI, emptyDir, ephemeral, hostPath, image, \
         persistentVolumeClaim, projected or secret",
        kind.map_or("", String::as_str)
    )
}

fn host_path(path: &Path, kind: &str) -> Result<(), String> {
    use std::os::unix::fs::FileTypeExt;
    let text = |error: std::io::Error| error.to_string();
    let shown = path.display();
    match kind {
        "DirectoryOrCreate" if !path.exists() => return host::files::make_dir(path, 0o755).map_err(text),
        "FileOrCreate" if !path.exists() => return host::files::write_atomic(path, b"", 0o644).map_err(text),
        "" => return Ok(()),
        _ => {}
    }
    let found = std::fs::metadata(path).map(|metadata| metadata.file_type());
    let (word, fits) = match kind {
        "DirectoryOrCreate" | "Directory" => ("a directory", found.is_ok_and(|found| found.is_dir())),
        "FileOrCreate" | "File" => ("a file", found.is_ok_and(|found| found.is_file())),
        "Socket" => ("a socket file", found.is_ok_and(|found| found.is_socket())),
        "CharDevice" => ("a character device", found.is_ok_and(|found| found.is_char_device())),
        "BlockDevice" => ("a block device", found.is_ok_and(|found| found.is_block_device())),
        _ => return Err(format!("{kind} is an invalid volume type")),
    };
    if fits { Ok(()) } else { Err(format!("hostPath type check failed: {shown} is not {word}")) }
}

type Gathered = Option<(Files, Option<Timestamp>)>;

/// The files of a volume that is made of API objects; `None` for other kinds.
async fn gather(
    shared: &Shared,
    pod: &Pod,
    pod_ips: &[String],
    volume: &Volume,
) -> Result<Gathered, ConfigError> {
    let source = Source { shared, pod, pod_ips };
    if let Some(found) = &volume.config_map {
        let style = Style {
            items: found.items.as_deref(),
            access: Access::DEFAULT.with(found.default_mode, found.default_user),
            optional: found.optional.unwrap_or(false),
            what: "configmap",
        };
        return Ok(Some((source.config_map(&found.name, &style).await?, None)));
    }
    if let Some(found) = &volume.secret {
        let style = Style {
            items: found.items.as_deref(),
            access: Access::DEFAULT.with(found.default_mode, found.default_user),
            optional: found.optional.unwrap_or(false),
            what: "secret",
        };
        let name = found.secret_name.as_deref().unwrap_or_default();
        return Ok(Some((source.secret(name, &style).await?, None)));
    }
    if let Some(found) = &volume.downward_api {
        let access = Access::DEFAULT.with(found.default_mode, found.default_user);
        let items = found.items.as_deref().unwrap_or_default();
        return Ok(Some((payload::downward(&source.downward(), items, access)?, None)));
    }
    match &volume.projected {
        Some(found) => source.projected(found).await.map(Some),
        None => Ok(None),
    }
}

/// What files of one pod are made from.
struct Source<'a> {
    shared: &'a Shared,
    pod: &'a Pod,
    pod_ips: &'a [String],
}

impl Source<'_> {
    fn downward(&self) -> Downward<'_> {
        Downward {
            pod: self.pod,
            pod_ips: self.pod_ips,
            host_ips: &self.shared.node.addresses,
            node: &self.shared.resources,
        }
    }

    async fn config_map(&self, name: &str, style: &Style<'_>) -> Result<Files, ConfigError> {
        match self.shared.objects.config_map(namespace(self.pod), name, FIRST_READ).await {
            Known::Found(map) => payload::config_map(&map, style),
            Known::Missing if style.optional => Ok(Files::new()),
            Known::Missing => Err(ConfigError::new(format!("configmap {name:?} not found"))),
            Known::Unread => {
                Err(ConfigError::new(format!("failed to sync configmap cache: {name} was not read yet")))
            }
        }
    }

    async fn secret(&self, name: &str, style: &Style<'_>) -> Result<Files, ConfigError> {
        match self.shared.objects.secret(namespace(self.pod), name, FIRST_READ).await {
            Known::Found(secret) => payload::secret(&secret, style),
            Known::Missing if style.optional => Ok(Files::new()),
            Known::Missing => Err(ConfigError::new(format!("secret {name:?} not found"))),
            Known::Unread => {
                Err(ConfigError::new(format!("failed to sync secret cache: {name} was not read yet")))
            }
        }
    }

    async fn projected(
        &self,
        volume: &ProjectedVolumeSource,
    ) -> Result<(Files, Option<Timestamp>), ConfigError> {
        let access = Access::DEFAULT.with(volume.default_mode, volume.default_user);
        let mut files = Files::new();
        let mut refresh: Option<Timestamp> = None;
        for source in volume.sources.iter().flatten() {
            let (more, due) = self.projection(source, access).await?;
            files.extend(more);
            refresh = refresh.into_iter().chain(due).min();
        }
        Ok((files, refresh))
    }

    async fn certificate(
        &self,
        wanted: &PodCertificateProjection,
        access: Access,
    ) -> Result<(Files, Option<Timestamp>), ConfigError> {
        let Shared { certificates, context, config, .. } = self.shared;
        let issued = certificates.get(context, &config.node_name, self.pod, wanted).await;
        let issued = issued.map_err(ConfigError::new)?;
        let access = access.of_credential(self.pod, wanted.user);
        let both = format!("{}{}", issued.key, issued.chain);
        let wanted = [
            (&wanted.credential_bundle_path, both),
            (&wanted.key_path, issued.key),
            (&wanted.certificate_chain_path, issued.chain),
        ];
        let files = wanted.into_iter().filter_map(|(path, text)| {
            let path = path.as_deref().filter(|path| !path.is_empty())?;
            Some(payload::guarded(path, text, access))
        });
        let files = files.collect::<Result<Vec<_>, _>>()?;
        Ok((files.into_iter().flatten().collect(), Some(issued.renew_at)))
    }

    async fn projection(
        &self,
        source: &VolumeProjection,
        access: Access,
    ) -> Result<(Files, Option<Timestamp>), ConfigError> {
        if let Some(found) = &source.config_map {
            let optional = found.optional.unwrap_or(false);
            let style = Style { items: found.items.as_deref(), access, optional, what: "configmap" };
            return Ok((self.config_map(&found.name, &style).await?, None));
        }
        if let Some(found) = &source.secret {
            let optional = found.optional.unwrap_or(false);
            let style = Style { items: found.items.as_deref(), access, optional, what: "secret" };
            return Ok((self.secret(&found.name, &style).await?, None));
        }
        if let Some(found) = &source.downward_api {
            let items = found.items.as_deref().unwrap_or_default();
            return Ok((payload::downward(&self.downward(), items, access)?, None));
        }
        if let Some(found) = &source.service_account_token {
            let audience = found.audience.as_deref().unwrap_or_default();
            let wanted = Wanted { audience, life: found.expiration_seconds, ..Wanted::default() };
            let token = self.shared.tokens.get(&self.shared.context, self.pod, wanted).await;
            let token = token.map_err(ConfigError::new)?;
            return Ok((
                payload::guarded(&found.path, token.text, access.of_credential(self.pod, found.user))?,
                Some(token.renew_at),
            ));
        }
        if let Some(found) = &source.cluster_trust_bundle {
            let bundles = self.shared.objects.trust_bundles(found, FIRST_READ).await;
            let bundles =
                bundles.ok_or_else(|| ConfigError::new("ClusterTrustBundle informer has not yet synced"))?;
            let anchors = anchors::anchors(found, &bundles)?;
            return Ok((
                payload::guarded(&found.path, anchors, access.of_credential(self.pod, found.user))?,
                None,
            ));
        }
        match &source.pod_certificate {
            Some(found) => self.certificate(found, access).await,
            None => Err(ConfigError::new("this kind of projection is not supported")),
        }
    }
}

/// Gives back what the pod's volumes hold. Containers must have ended.
pub(crate) async fn teardown(shared: &Shared, uid: &str) -> Result<(), String> {
    let directory = shared.pod_dir(uid);
    csi::give_back(shared, uid).await?;
    host::mount::unmount_under(shared.mounts.as_ref(), &directory).map_err(|error| error.to_string())?;
    images::release(shared, uid).await?;
    for part in ["volumes", "volume-subpaths"] {
        host::remove::remove_tree(&directory.join(part)).map_err(|error| error.to_string())?;
    }
    Ok(())
}
