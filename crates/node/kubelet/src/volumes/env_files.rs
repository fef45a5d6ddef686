//! Reads the files that a container's `fileKeyRef` variables name. Containers write them, so they are untrusted.

use std::io::{self, Read};
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, FileKeySelector, Pod};

use crate::rules::pod::spec;
use crate::rules::podspec::{ConfigError, EnvFiles};

/// The limit for all env files of one container together.
const MAX_BYTES: usize = 1 << 20;

/// The container's env files; missing ones are left out.
pub(crate) fn env_files(pod_dir: &Path, pod: &Pod, container: &Container) -> Result<EnvFiles, ConfigError> {
    let mut files = EnvFiles::new();
    let mut budget = MAX_BYTES;
    let variables = container.env.iter().flatten();
    for reference in variables.filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref()) {
        let FileKeySelector { path, volume_name, .. } = reference;
        let key = (volume_name.clone(), path.clone());
        if files.contains_key(&key) {
            continue;
        }

        let mut volumes = spec(pod).volumes.iter().flatten().filter(|volume| volume.empty_dir.is_some());
        let volume = volumes.find(|volume| volume.name == *volume_name).ok_or_else(|| {
            ConfigError::new(format!("cannot find the volume {volume_name:?} referenced by FileKeyRef"))
        })?;

        match read_env_file(&super::volume_path(pod_dir, volume), Path::new(path), budget) {
            Ok(text) => {
                budget -= text.len();
                files.insert(key, text);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(ConfigError::new(format!("couldn't read env file {path:?}: {error}"))),
        }
    }
    Ok(files)
}

fn read_env_file(volume: &Path, path: &Path, limit: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    host::files::read_regular_beneath(volume, path)?.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::other("a container's env files may not exceed 1 MiB"));
    }

    // The runtime's own error about a NUL byte would quote the value.
    match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(io::Error::other("not UTF-8 text")),
    }
}
