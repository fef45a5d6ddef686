//! The files of volumes that are built from API objects: configMap, secret, downwardAPI and projected.

use std::sync::Arc;

use component::Context;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Pod, PodCertificateProjection, ProjectedVolumeSource, Volume, VolumeProjection,
};

use super::anchors;
use super::payload::{self, Access, Files, Style};
use crate::node_info::NodeInfo;
use crate::object_cache::{Known, Objects};
use crate::pod::namespace;
use crate::pod_certificates::Certificates;
use crate::podspec::{ConfigError, Downward};
use crate::tokens::{Tokens, Wanted};

/// Reads the sources of projected files.
pub(crate) struct Projector {
    pub context: Context,
    pub node_name: String,
    pub node: Arc<NodeInfo>,
    pub objects: Arc<Objects>,
    pub tokens: Arc<Tokens>,
    pub certificates: Certificates,
}

type Gathered = Option<(Files, Option<Timestamp>)>;

impl Projector {
    /// Drops the tokens and certificates of a pod that is gone.
    pub fn forget(&self, uid: &str) {
        self.tokens.forget(uid);
        self.certificates.forget(uid);
    }

    /// The files of a volume that is made of API objects; `None` for other kinds.
    pub(super) async fn gather(
        &self,
        pod: &Pod,
        pod_ips: &[String],
        volume: &Volume,
    ) -> Result<Gathered, ConfigError> {
        let source = Source { projector: self, pod, pod_ips };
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
}

/// What files of one pod are made from.
struct Source<'a> {
    projector: &'a Projector,
    pod: &'a Pod,
    pod_ips: &'a [String],
}

impl Source<'_> {
    fn downward(&self) -> Downward<'_> {
        self.projector.node.downward(self.pod, self.pod_ips)
    }

    async fn config_map(&self, name: &str, style: &Style<'_>) -> Result<Files, ConfigError> {
        match self.projector.objects.config_map(namespace(self.pod), name).await {
            Known::Found(map) => payload::config_map(&map, style),
            Known::Missing if style.optional => Ok(Files::new()),
            Known::Missing => Err(ConfigError::new(format!("configmap {name:?} not found"))),
            Known::Unread => {
                Err(ConfigError::new(format!("failed to sync configmap cache: {name} was not read yet")))
            }
        }
    }

    async fn secret(&self, name: &str, style: &Style<'_>) -> Result<Files, ConfigError> {
        match self.projector.objects.secret(namespace(self.pod), name).await {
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
        let Projector { certificates, context, node_name, .. } = self.projector;
        let issued = certificates.get(context, node_name, self.pod, wanted).await;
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
            let token = self.projector.tokens.get(&self.projector.context, self.pod, wanted).await;
            let token = token.map_err(ConfigError::new)?;
            return Ok((
                payload::guarded(&found.path, token.text, access.of_credential(self.pod, found.user))?,
                Some(token.renew_at),
            ));
        }
        if let Some(found) = &source.cluster_trust_bundle {
            let bundles = self.projector.objects.trust_bundles(found).await;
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
