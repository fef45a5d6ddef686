//! The files of volumes that are built from API objects: configMap, secret, downwardAPI and projected.

use std::sync::Arc;

use api_client::Context;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Pod, PodCertificateProjection, ProjectedVolumeSource, Volume, VolumeProjection,
};
use small_code::CollectBTree;

use super::payload::{self, FileAccess, Files, SourceOptions};
use super::trust_bundles;
use crate::node_info::NodeInfo;
use crate::object_cache::{Cached, ObjectCache};
use crate::pod::namespace;
use crate::pod_certificates::PodCertificateManager;
use crate::podspec::{ConfigError, Downward};
use crate::tokens::{TokenManager, TokenSpec};

pub(crate) struct Projector {
    pub context: Context,
    pub node_name: String,
    pub node: Arc<NodeInfo>,
    pub objects: Arc<ObjectCache>,
    pub tokens: Arc<TokenManager>,
    pub certificates: PodCertificateManager,
}

type ProjectedFiles = Option<(Files, Option<Timestamp>)>;

impl Projector {
    pub fn forget(&self, uid: &str) {
        self.tokens.forget(uid);
        self.certificates.forget(uid);
    }

    /// The files of a volume that is built from API objects; `None` for other kinds.
    pub(super) async fn gather(
        &self,
        pod: &Pod,
        pod_ips: &[String],
        volume: &Volume,
    ) -> Result<ProjectedFiles, ConfigError> {
        let source = Source { projector: self, pod, pod_ips };
        if let Some(found) = &volume.config_map {
            let style = SourceOptions {
                items: found.items.as_deref(),
                access: FileAccess::DEFAULT.with(found.default_mode, found.default_user),
                optional: found.optional.unwrap_or(false),
                what: "configmap",
            };
            return Ok(Some((source.config_map(&found.name, &style).await?, None)));
        }
        if let Some(found) = &volume.secret {
            let style = SourceOptions {
                items: found.items.as_deref(),
                access: FileAccess::DEFAULT.with(found.default_mode, found.default_user),
                optional: found.optional.unwrap_or(false),
                what: "secret",
            };
            let name = found.secret_name.as_deref().unwrap_or_default();
            return Ok(Some((source.secret(name, &style).await?, None)));
        }
        if let Some(found) = &volume.downward_api {
            let access = FileAccess::DEFAULT.with(found.default_mode, found.default_user);
            let items = found.items.as_deref().unwrap_or_default();
            return Ok(Some((payload::downward(&source.downward(), items, access)?, None)));
        }
        match &volume.projected {
            Some(found) => source.projected(found).await.map(Some),
            None => Ok(None),
        }
    }
}

struct Source<'a> {
    projector: &'a Projector,
    pod: &'a Pod,
    pod_ips: &'a [String],
}

impl Source<'_> {
    fn downward(&self) -> Downward<'_> {
        self.projector.node.downward(self.pod, self.pod_ips)
    }

    async fn config_map(&self, name: &str, style: &SourceOptions<'_>) -> Result<Files, ConfigError> {
        match self.projector.objects.config_map(namespace(self.pod), name).await {
            Cached::Found(map) => payload::config_map(&map, style),
            Cached::Missing if style.optional => Ok(Files::new()),
            Cached::Missing => Err(ConfigError::new(format!("configmap {name:?} not found"))),
            Cached::Unread => {
                Err(ConfigError::new(format!("failed to sync configmap cache: {name} was not read yet")))
            }
        }
    }

    async fn secret(&self, name: &str, style: &SourceOptions<'_>) -> Result<Files, ConfigError> {
        match self.projector.objects.secret(namespace(self.pod), name).await {
            Cached::Found(secret) => payload::secret(&secret, style),
            Cached::Missing if style.optional => Ok(Files::new()),
            Cached::Missing => Err(ConfigError::new(format!("secret {name:?} not found"))),
            Cached::Unread => {
                Err(ConfigError::new(format!("failed to sync secret cache: {name} was not read yet")))
            }
        }
    }

    async fn projected(
        &self,
        volume: &ProjectedVolumeSource,
    ) -> Result<(Files, Option<Timestamp>), ConfigError> {
        let access = FileAccess::DEFAULT.with(volume.default_mode, volume.default_user);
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
        access: FileAccess,
    ) -> Result<(Files, Option<Timestamp>), ConfigError> {
        let Projector { certificates, context, node_name, .. } = self.projector;
        let issued = certificates.get(context, node_name, self.pod, wanted).await;
        let issued = issued.map_err(ConfigError::caused_by)?;
        let access = access.of_credential(self.pod, wanted.user);
        let both = format!("{}{}", issued.key, issued.chain);
        let wanted = [
            (&wanted.credential_bundle_path, both),
            (&wanted.key_path, issued.key),
            (&wanted.certificate_chain_path, issued.chain),
        ];
        let files = wanted.into_iter().filter_map(|(path, text)| {
            let path = path.as_deref().filter(|path| !path.is_empty())?;
            Some(payload::credential_file(path, text, access))
        });
        let files = files.collect::<Result<Vec<_>, _>>()?;
        Ok((files.into_iter().flatten().collect_btree(), Some(issued.renew_at)))
    }

    async fn projection(
        &self,
        source: &VolumeProjection,
        access: FileAccess,
    ) -> Result<(Files, Option<Timestamp>), ConfigError> {
        if let Some(found) = &source.config_map {
            let optional = found.optional.unwrap_or(false);
            let style = SourceOptions { items: found.items.as_deref(), access, optional, what: "configmap" };
            return Ok((self.config_map(&found.name, &style).await?, None));
        }
        if let Some(found) = &source.secret {
            let optional = found.optional.unwrap_or(false);
            let style = SourceOptions { items: found.items.as_deref(), access, optional, what: "secret" };
            return Ok((self.secret(&found.name, &style).await?, None));
        }
        if let Some(found) = &source.downward_api {
            let items = found.items.as_deref().unwrap_or_default();
            return Ok((payload::downward(&self.downward(), items, access)?, None));
        }
        if let Some(found) = &source.service_account_token {
            let audience = found.audience.as_deref().unwrap_or_default();
            let wanted = TokenSpec { audience, lifetime: found.expiration_seconds, ..TokenSpec::default() };
            let token = self.projector.tokens.get(&self.projector.context, self.pod, wanted).await;
            let token = token.map_err(ConfigError::caused_by)?;
            return Ok((
                payload::credential_file(
                    &found.path,
                    token.text,
                    access.of_credential(self.pod, found.user),
                )?,
                Some(token.renew_at),
            ));
        }
        if let Some(found) = &source.cluster_trust_bundle {
            let bundles = self.projector.objects.trust_bundles(found).await;
            let bundles =
                bundles.ok_or_else(|| ConfigError::new("ClusterTrustBundle informer has not yet synced"))?;
            let anchors = trust_bundles::anchors(found, &bundles)?;
            return Ok((
                payload::credential_file(&found.path, anchors, access.of_credential(self.pod, found.user))?,
                None,
            ));
        }
        match &source.pod_certificate {
            Some(found) => self.certificate(found, access).await,
            None => Err(ConfigError::new("this projected volume source is not supported")),
        }
    }
}
