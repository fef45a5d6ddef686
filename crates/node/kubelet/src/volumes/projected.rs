//! The files of volumes that are built from API objects: configMap, secret, downwardAPI and projected.

use std::sync::Arc;

use api_client::Context;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Pod, PodCertificateProjection, ProjectedVolumeSource, Volume, VolumeProjection,
};

use super::payload::{self, FileAccess, Files, SourceOptions};
use super::{earliest, trust_bundles};
use crate::rules::node_info::NodeInfo;
use crate::rules::pod::namespace;
use crate::rules::podspec::{ConfigError, Downward};
use crate::shared::object_cache::{Cached, ObjectCache};
use crate::shared::pod_certificates::PodCertificateManager;
use crate::shared::tokens::{TokenManager, TokenSpec};

pub(crate) struct Projector {
    pub context: Context,
    pub node_name: String,
    pub node: Arc<NodeInfo>,
    pub objects: Arc<ObjectCache>,
    pub tokens: Arc<TokenManager>,
    pub certificates: PodCertificateManager,
}

pub(super) struct ProjectedFiles {
    pub files: Files,
    /// When a token or a certificate among them must be renewed.
    pub refresh_at: Option<Timestamp>,
}

impl From<Files> for ProjectedFiles {
    fn from(files: Files) -> Self {
        Self { files, refresh_at: None }
    }
}

impl Projector {
    pub fn forget(&self, uid: &str) {
        self.tokens.forget(uid);
        self.certificates.forget(uid);
    }

    /// The files of a volume that is built from API objects; `None` for other kinds.
    pub(super) async fn collect_files(
        &self,
        pod: &Pod,
        pod_ips: &[String],
        volume: &Volume,
    ) -> Result<Option<ProjectedFiles>, ConfigError> {
        let reader = SourceReader { projector: self, pod, pod_ips };

        if let Some(source) = &volume.config_map {
            let options = SourceOptions {
                items: source.items.as_deref(),
                access: FileAccess::DEFAULT.with(source.default_mode, source.default_user),
                optional: source.optional.unwrap_or(false),
            };
            return Ok(Some(reader.config_map(&source.name, &options).await?.into()));
        }

        if let Some(source) = &volume.secret {
            let options = SourceOptions {
                items: source.items.as_deref(),
                access: FileAccess::DEFAULT.with(source.default_mode, source.default_user),
                optional: source.optional.unwrap_or(false),
            };
            let name = source.secret_name.as_deref().unwrap_or_default();
            return Ok(Some(reader.secret(name, &options).await?.into()));
        }

        if let Some(source) = &volume.downward_api {
            let access = FileAccess::DEFAULT.with(source.default_mode, source.default_user);
            let items = source.items.as_deref().unwrap_or_default();
            return Ok(Some(payload::downward(&reader.downward(), items, access)?.into()));
        }

        match &volume.projected {
            Some(source) => reader.projected(source).await.map(Some),
            None => Ok(None),
        }
    }
}

struct SourceReader<'a> {
    projector: &'a Projector,
    pod: &'a Pod,
    pod_ips: &'a [String],
}

impl SourceReader<'_> {
    fn downward(&self) -> Downward<'_> {
        self.projector.node.downward(self.pod, self.pod_ips)
    }

    async fn config_map(&self, name: &str, options: &SourceOptions<'_>) -> Result<Files, ConfigError> {
        match self.projector.objects.config_map(namespace(self.pod), name).await {
            Cached::Found(map) => payload::config_map(&map, options),
            Cached::Missing if options.optional => Ok(Files::new()),
            Cached::Missing => Err(ConfigError::new(format!("configmap {name:?} not found"))),
            Cached::Unread => {
                Err(ConfigError::new(format!("failed to sync configmap cache: {name} was not read yet")))
            }
        }
    }

    async fn secret(&self, name: &str, options: &SourceOptions<'_>) -> Result<Files, ConfigError> {
        match self.projector.objects.secret(namespace(self.pod), name).await {
            Cached::Found(secret) => payload::secret(&secret, options),
            Cached::Missing if options.optional => Ok(Files::new()),
            Cached::Missing => Err(ConfigError::new(format!("secret {name:?} not found"))),
            Cached::Unread => {
                Err(ConfigError::new(format!("failed to sync secret cache: {name} was not read yet")))
            }
        }
    }

    async fn projected(&self, volume: &ProjectedVolumeSource) -> Result<ProjectedFiles, ConfigError> {
        let access = FileAccess::DEFAULT.with(volume.default_mode, volume.default_user);

        let mut files = Files::new();
        let mut refresh_at: Option<Timestamp> = None;
        for source in volume.sources.iter().flatten() {
            let projected = self.projection(source, access).await?;
            files.extend(projected.files);
            refresh_at = earliest(refresh_at, projected.refresh_at);
        }
        Ok(ProjectedFiles { files, refresh_at })
    }

    async fn certificate(
        &self,
        projection: &PodCertificateProjection,
        access: FileAccess,
    ) -> Result<ProjectedFiles, ConfigError> {
        let Projector { certificates, context, node_name, .. } = self.projector;
        let issued = certificates
            .get(context, node_name, self.pod, projection)
            .await
            .map_err(ConfigError::caused_by)?;

        let access = access.of_credential(self.pod, projection.user);
        let bundle = format!("{}{}", issued.key, issued.chain);
        let contents = [
            (&projection.credential_bundle_path, bundle),
            (&projection.key_path, issued.key),
            (&projection.certificate_chain_path, issued.chain),
        ];

        let mut files = Files::new();
        for (path, text) in contents {
            if let Some(path) = path.as_deref().filter(|path| !path.is_empty()) {
                files.extend(payload::credential_file(path, text, access)?);
            }
        }
        Ok(ProjectedFiles { files, refresh_at: Some(issued.renew_at) })
    }

    async fn projection(
        &self,
        source: &VolumeProjection,
        access: FileAccess,
    ) -> Result<ProjectedFiles, ConfigError> {
        if let Some(projection) = &source.config_map {
            let optional = projection.optional.unwrap_or(false);
            let options = SourceOptions { items: projection.items.as_deref(), access, optional };
            return Ok(self.config_map(&projection.name, &options).await?.into());
        }

        if let Some(projection) = &source.secret {
            let optional = projection.optional.unwrap_or(false);
            let options = SourceOptions { items: projection.items.as_deref(), access, optional };
            return Ok(self.secret(&projection.name, &options).await?.into());
        }

        if let Some(projection) = &source.downward_api {
            let items = projection.items.as_deref().unwrap_or_default();
            return Ok(payload::downward(&self.downward(), items, access)?.into());
        }

        if let Some(projection) = &source.service_account_token {
            let audience = projection.audience.as_deref().unwrap_or_default();
            let token_spec =
                TokenSpec { audience, lifetime: projection.expiration_seconds, ..TokenSpec::default() };
            let Projector { tokens, context, .. } = self.projector;
            let token = tokens.get(context, self.pod, token_spec).await.map_err(ConfigError::caused_by)?;

            let access = access.of_credential(self.pod, projection.user);
            let files = payload::credential_file(&projection.path, token.text, access)?;
            return Ok(ProjectedFiles { files, refresh_at: Some(token.renew_at) });
        }

        if let Some(projection) = &source.cluster_trust_bundle {
            let Some(bundles) = self.projector.objects.trust_bundles(projection).await else {
                return Err(ConfigError::new("ClusterTrustBundle informer has not yet synced"));
            };
            let anchors = trust_bundles::anchors(projection, &bundles)?;
            let access = access.of_credential(self.pod, projection.user);
            return Ok(payload::credential_file(&projection.path, anchors, access)?.into());
        }

        match &source.pod_certificate {
            Some(projection) => self.certificate(projection, access).await,
            None => Err(ConfigError::new("this projected volume source is not supported")),
        }
    }
}
