//! The flags of add-ons, and their validation.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use offload::PathExt;

use crate::Config;
use crate::directory::{Listing, selects};
use crate::traefik::TRAEFIK;
use crate::traefik::image::TraefikImage;
use crate::{acme, helm};

/// The manifests directory, below the data directory.
const MANIFESTS: &str = "server/manifests";
/// The directory of chart archives, below the data directory.
const STATIC_FILES: &str = "server/static";
/// The image that k3s uses, which its users' mirrors already have.
const DEFAULT_HELM_IMAGE: &str = "rancher/klipper-helm:v0.13.3-build20260727";
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// A packaged add-on that is off by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OptionalAddon {
    /// The Traefik Ingress controller, on ports 80 and 443
    Traefik,
}

/// The add-on flags of a server.
#[derive(Args, Clone, Debug, Default)]
pub struct AddonFlags {
    /// Packaged add-ons to enable
    #[arg(long, value_enum, value_delimiter = ',')]
    pub enable: Vec<OptionalAddon>,
    /// Image for --enable traefik; defaults to traefik:v3.7.20, or a newer one that runs already
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    pub traefik_image: Option<String>,
    /// Get certificates for the Ingresses of --enable traefik, with this address for the account; accepts the CA's terms
    #[arg(long, value_name = "ADDRESS", value_parser = parse_email)]
    pub acme_email: Option<String>,
    /// Directory of the CA for --acme-email; defaults to that of Let's Encrypt
    #[arg(long, value_name = "URL", value_parser = parse_directory)]
    pub acme_server: Option<http::Uri>,
    /// Do not install HelmCharts or their CRDs
    #[arg(long)]
    pub disable_helm_controller: bool,
    /// Image with sh and helm that installs HelmCharts; defaults to rancher/klipper-helm:v0.13.3-build20260727
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    pub helm_job_image: Option<String>,
}

/// The proxy settings of this process, under their upper-case names.
fn proxy_variables() -> Vec<(String, String)> {
    let mut variables = Vec::new();
    for name in ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"] {
        let values = [std::env::var(name), std::env::var(name.to_lowercase())];
        if let Some(value) = values.into_iter().flatten().find(|value| !value.is_empty()) {
            variables.push((name.to_owned(), value));
        }
    }
    variables
}

fn parse_image(text: &str) -> Result<String> {
    let is_valid = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./:@_-[]".contains(&byte));
    if is_valid && (1..=512).contains(&text.len()) && !text.contains("://") {
        return Ok(text.to_owned());
    }
    bail!("must be an image reference, such as registry.example/name:v3")
}

fn parse_email(text: &str) -> Result<String> {
    let is_plain = text.len() <= 254
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"@.+-_'".contains(&byte));
    match text.split_once('@') {
        Some((user, domain))
            if is_plain && !user.is_empty() && domain.contains('.') && !domain.contains('@') =>
        {
            Ok(text.to_owned())
        }
        _ => bail!("must be one e-mail address, such as admin@example.com"),
    }
}

fn parse_directory(text: &str) -> Result<http::Uri> {
    match text.parse::<http::Uri>() {
        Ok(url)
            if url.scheme_str() == Some("https")
                && url.authority().is_some_and(|host| !host.as_str().contains('@')) =>
        {
            Ok(url)
        }
        _ => bail!("must be a URL such as {LETS_ENCRYPT}"),
    }
}

impl AddonFlags {
    /// Validates the flags. `disabled` is `--disable`, which may also name the built-in `components`. Writes nothing.
    pub fn config(
        &self,
        data_dir: &Path,
        server_name: &str,
        disabled: &[String],
        components: &[&str],
    ) -> Result<Config> {
        let directory = data_dir.join(MANIFESTS);
        if directory.is_present() && !directory.is_directory() {
            bail!("{} is not a directory", directory.display());
        }

        let has_traefik = self.enable.contains(&OptionalAddon::Traefik);
        if has_traefik && disabled.iter().any(|name| name == TRAEFIK) {
            bail!("--enable traefik conflicts with --disable traefik");
        }
        if !has_traefik && self.traefik_image.is_some() {
            tracing::warn!("--traefik-image has no effect without --enable traefik");
        }
        if !has_traefik && self.acme_email.is_some() {
            bail!("--acme-email needs --enable traefik");
        }
        if self.acme_email.is_none() && self.acme_server.is_some() {
            tracing::warn!("--acme-server has no effect without --acme-email");
        }
        if self.disable_helm_controller && self.helm_job_image.is_some() {
            tracing::warn!("--helm-job-image has no effect with --disable-helm-controller");
        }

        let listing = Listing::read(&directory);
        for selector in disabled {
            check_disabled(selector, &listing, components)?;
        }

        let traefik_image = self.traefik_image.clone().map_or(TraefikImage::Default, TraefikImage::Pinned);
        let helm = helm::Config {
            job_image: self.helm_job_image.as_deref().unwrap_or(DEFAULT_HELM_IMAGE).to_owned(),
            static_directory: data_dir.join(STATIC_FILES),
            proxy: proxy_variables(),
            has_traefik,
        };
        Ok(Config {
            helm: if self.disable_helm_controller { None } else { Some(helm) },
            directory,
            server_name: server_name.to_owned(),
            disabled: disabled.to_vec(),
            traefik_image: has_traefik.then_some(traefik_image),
            acme: self.acme_email.clone().map(|email| acme::Config {
                email,
                server: self.acme_server.clone().unwrap_or_else(|| http::Uri::from_static(LETS_ENCRYPT)),
            }),
            resync_interval: RESYNC_INTERVAL,
        })
    }
}

/// A name without a file is only a warning, since the file may have been removed. A near miss is an error.
fn check_disabled(selector: &str, listing: &Listing, components: &[&str]) -> Result<()> {
    let names = Vec::from_iter(listing.files.keys().chain(&listing.skipped).map(String::as_str));
    if names.iter().any(|name| selects(selector, name)) {
        tracing::info!(name = selector, "not applying manifests that --disable names");
        return Ok(());
    }
    if components.contains(&selector) {
        return Ok(());
    }

    let stem = Path::new(selector).with_extension("");
    let similar_component = components.iter().find(|known| strsim::levenshtein(known, selector) <= 2);
    let file_with_stem = names.iter().find(|name| Path::new(name) == stem);
    if let Some(meant) = similar_component.or(file_with_stem) {
        bail!("--disable: unknown name {selector:?}; did you mean {meant:?}?");
    }

    tracing::warn!(
        name = selector,
        "--disable names no packaged component and no file in the manifests directory"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_names_the_default_images() {
        let help = AddonFlags::augment_args(clap::Command::new("server")).render_long_help().to_string();
        assert!(help.contains(&format!("{},", crate::DEFAULT_TRAEFIK_IMAGE)), "{help}");
        assert!(help.contains(DEFAULT_HELM_IMAGE), "{help}");
    }

    #[test]
    fn contradictions_and_misspellings_are_refused() {
        let data = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir_all(data.path().join(MANIFESTS)).expect("created");
        std::fs::write(data.path().join(MANIFESTS).join("web.yaml"), "").expect("written");
        let flags = AddonFlags { enable: vec![OptionalAddon::Traefik], ..AddonFlags::default() };
        let error = |name: &str| {
            let config = flags.config(data.path(), "s", &[name.to_owned()], &["local-storage", TRAEFIK]);
            config.err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!([error("web"), error("local-storage"), error("removed")], ["", "", ""]);
        assert!(error("traefik").contains("conflicts"));
        assert!(error("local_storge").ends_with("did you mean \"local-storage\"?"));
        assert!(error("web.yaml").ends_with("did you mean \"web\"?"));
    }
}
