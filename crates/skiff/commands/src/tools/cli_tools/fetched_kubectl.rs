//! kubectl for a machine that has none, from Kubernetes' image.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_machinery::terminal::escape;
use kubelet::options::RegistryFlags;
use offload::PathExt;
use settings::config_file::machine_value;

const REPOSITORY: &str = "registry.k8s.io/kubectl";

/// The path of kubectl in the version of Skiff's API. It is fetched at the first call.
pub fn obtain(data_dir: &Path) -> Result<PathBuf> {
    let version = api_machinery::VERSION.split('+').next().unwrap_or_default();
    let path = cache_dir()?.join(format!("kubectl-{version}"));
    if path.is_present() {
        return Ok(path);
    }

    let image = format!("{REPOSITORY}:{version}");
    eprintln!("kubectl is not installed; taking it from {image} into {}", escape(&path.to_string_lossy()));
    let sources = configured_registries()?.image_sources(data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(sources.extract_program(&image, "kubectl", &path)).with_context(|| {
        format!(
            "kubectl was not found in PATH, and cannot be taken from {image}; install it, or put an archive of that image into {}",
            sources.archives_dir.display()
        )
    })?;
    Ok(path)
}

/// Under sudo, `HOME` may be that of a user whose files root must not run.
fn cache_dir() -> Result<PathBuf> {
    if host::system::access::is_root() {
        return Ok(installer::service::CACHE_DIR.into());
    }

    let directory =
        |variable| std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = directory("XDG_CACHE_HOME").or(directory("HOME").map(|home| home.join(".cache")));
    Ok(cache.context("kubectl was not found in PATH, and HOME is not set")?.join("skiff"))
}

fn configured_registries() -> Result<RegistryFlags> {
    let mut flags = RegistryFlags::default();
    if let Some(file) = machine_value("private-registry")? {
        flags.private_registry = file.into();
    }
    flags.disable_default_registry_endpoint =
        machine_value("disable-default-registry-endpoint")?.is_some_and(|value| value != "false");
    Ok(flags)
}
