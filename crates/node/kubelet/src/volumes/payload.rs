//! The files of configMap, secret and downwardAPI volumes. Pure.

use std::collections::BTreeMap;

use host::files::ProjectedFile;
use k8s_openapi::api::core::v1::{ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, Secret};
use small_code::CollectBTree;

use crate::rules::podspec::{ConfigError, Downward, field_ref_value, resource_field};
use crate::volumes::ownership::{fs_group, fs_user};

pub(crate) type Files = BTreeMap<String, ProjectedFile>;

#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceOptions<'a> {
    pub items: Option<&'a [KeyToPath]>,
    pub access: FileAccess,
    pub optional: bool,
}

/// A file's mode and owner, before `fsGroup` applies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FileAccess {
    mode: i32,
    user: Option<i64>,
}

impl FileAccess {
    pub const DEFAULT: Self = Self { mode: 0o644, user: None };

    /// Overrides what is set.
    pub fn with(self, mode: Option<i32>, user: Option<i64>) -> Self {
        Self { mode: mode.unwrap_or(self.mode), user: user.or(self.user) }
    }

    /// Tokens, certificates and trust bundles are private whenever it is known who reads them.
    pub fn of_credential(self, pod: &Pod, user: Option<i64>) -> Self {
        let user = user.or(self.user).or_else(|| fs_user(pod));
        let is_reader_known = user.is_some() || fs_group(pod).is_some();
        let mode = if is_reader_known { 0o600 } else { self.mode };
        Self { mode, user }
    }
}

fn projected_file(
    bytes: Vec<u8>,
    FileAccess { mode, user }: FileAccess,
) -> Result<ProjectedFile, ConfigError> {
    Ok(ProjectedFile {
        bytes,
        mode: u32::try_from(mode).unwrap_or(0o644) & 0o777,
        user: user.map(checked_user_id).transpose()?,
    })
}

fn checked_user_id(user: i64) -> Result<u32, ConfigError> {
    let id = i32::try_from(user).and_then(u32::try_from);
    id.map_err(|_| ConfigError::new(format!("user {user} must be between 0 and {}", i32::MAX)))
}

/// The files for the source's `items`, or one for every key if it lists none.
fn select_items(
    data: &BTreeMap<String, Vec<u8>>,
    options: &SourceOptions<'_>,
    missing_key_message: &str,
) -> Result<Files, ConfigError> {
    let Some(items) = options.items.filter(|items| !items.is_empty()) else {
        let all =
            data.iter().map(|(key, bytes)| Ok((key.clone(), projected_file(bytes.clone(), options.access)?)));
        return all.try_collect_btree();
    };

    let mut files = Files::new();
    for item in items {
        match data.get(&item.key) {
            Some(bytes) => {
                let access = options.access.with(item.mode, item.user);
                files.insert(item.path.clone(), projected_file(bytes.clone(), access)?);
            }
            None if options.optional => {}
            None => return Err(ConfigError::new(format!("{missing_key_message}: {}", item.key))),
        }
    }
    Ok(files)
}

pub(crate) fn config_map(map: &ConfigMap, options: &SourceOptions<'_>) -> Result<Files, ConfigError> {
    let mut data = BTreeMap::new();
    for (key, text) in map.data.iter().flatten() {
        data.insert(key.clone(), text.clone().into_bytes());
    }
    for (key, bytes) in map.binary_data.iter().flatten() {
        data.insert(key.clone(), bytes.0.clone());
    }

    select_items(&data, options, "configmap references non-existent config key")
}

pub(crate) fn secret(secret: &Secret, options: &SourceOptions<'_>) -> Result<Files, ConfigError> {
    let data =
        secret.data.iter().flatten().map(|(key, bytes)| (key.clone(), bytes.0.clone())).collect_btree();
    select_items(&data, options, "secret references non-existent secret key")
}

pub(crate) fn downward(
    source: &Downward<'_>,
    items: &[DownwardAPIVolumeFile],
    access: FileAccess,
) -> Result<Files, ConfigError> {
    let mut files = Files::new();
    for item in items {
        let text = if let Some(reference) = &item.field_ref {
            field_ref_value(source, &reference.field_path)?
        } else if let Some(reference) = &item.resource_field_ref {
            resource_field(source, "", reference)?
        } else {
            String::new()
        };

        let file = projected_file(text.into_bytes(), access.with(item.mode, item.user))?;
        files.insert(item.path.clone(), file);
    }
    Ok(files)
}

/// A token or trust anchors.
pub(crate) fn credential_file(path: &str, text: String, access: FileAccess) -> Result<Files, ConfigError> {
    Ok(Files::from([(path.to_owned(), projected_file(text.into_bytes(), access)?)]))
}
