//! Settings by name, from a vendor's configuration file or a StorageClass. As for the vendors' own programs, names are
//! case-insensitive. Each is taken once, and what is left over is reported.

use std::collections::BTreeMap;

use super::is_name;
use crate::environment::SettingError;
use crate::provider::{ProviderError, ProviderResult};
use crate::request::printable;

#[derive(Default)]
pub(crate) struct Settings(Vec<(String, String)>);

fn parameter_error(error: SettingError) -> ProviderError {
    ProviderError::Permanent(printable(&format!("StorageClass parameter {error}")))
}

impl Settings {
    /// Reads the parameters of a StorageClass with `read`, and refuses those that it does not take.
    pub(crate) fn parameters<T>(
        parameters: &BTreeMap<String, String>,
        read: impl FnOnce(&mut Self) -> Result<T, SettingError>,
    ) -> ProviderResult<T> {
        let mut settings = Self::default();
        for (name, value) in parameters.iter() {
            settings.add(name, value);
        }

        let result = read(&mut settings).map_err(parameter_error)?;
        settings.reject_unknown(&[]).map_err(parameter_error)?;
        Ok(result)
    }

    /// An empty value counts as unset.
    pub(crate) fn add(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.0.push((name.to_owned(), value.to_owned()));
        }
    }

    /// All values of a setting that may be repeated.
    pub(crate) fn all(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value).collect()
    }

    pub(crate) fn text(&mut self, name: &str) -> Option<String> {
        self.all(name).pop()
    }

    /// The name of a resource.
    pub(crate) fn name(&mut self, name: &str) -> Result<Option<String>, SettingError> {
        match self.text(name) {
            Some(value) if !is_name(&value) => {
                Err(SettingError::new(name, format!("{value:?} is not a valid name")))
            }
            value => Ok(value),
        }
    }

    pub(crate) fn required_name(&mut self, name: &str) -> Result<String, SettingError> {
        self.name(name)?.ok_or_else(|| SettingError::new(name, "is required"))
    }

    /// One of `choices`, in the spelling of that list.
    pub(crate) fn choice(
        &mut self,
        name: &str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>, SettingError> {
        let Some(value) = self.text(name) else { return Ok(None) };
        match choices.iter().find(|choice| choice.eq_ignore_ascii_case(&value)) {
            Some(choice) => Ok(Some(choice)),
            None => Err(SettingError::new(
                name,
                format!("{value:?} is not supported: use {}", choices.join(", ")),
            )),
        }
    }

    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, SettingError> {
        Ok(self.choice(name, &["true", "false"])? == Some("true"))
    }

    /// A positive integer, which may be followed by `unit`.
    pub(crate) fn number(&mut self, name: &str, unit: &str) -> Result<Option<u32>, SettingError> {
        let Some(value) = self.text(name) else { return Ok(None) };
        match value.strip_suffix(unit).unwrap_or(&value).parse() {
            Ok(number @ 1..) => Ok(Some(number)),
            _ => Err(SettingError::new(name, format!("{value:?} is not a positive integer"))),
        }
    }

    /// `key=value,key=value`, as a JSON object.
    pub(crate) fn pairs(
        &mut self,
        name: &str,
    ) -> Result<serde_json::Map<String, serde_json::Value>, SettingError> {
        let mut pairs = serde_json::Map::new();
        let Some(text) = self.text(name) else { return Ok(pairs) };

        for pair in text.split(',') {
            let Some((key, value)) = pair.split_once('=').filter(|(key, _)| !key.trim().is_empty()) else {
                return Err(SettingError::new(name, format!("{pair:?} is not KEY=VALUE")));
            };
            pairs.insert(key.trim().to_owned(), value.trim().into());
        }
        Ok(pairs)
    }

    /// Fails on the first setting that was not taken. Those whose name contains one of `without_effect` (in lower case) only
    /// tune the vendor's own program, and are logged.
    pub(crate) fn reject_unknown(self, without_effect: &[&str]) -> Result<(), SettingError> {
        for (name, _) in self.0 {
            let lower = name.to_ascii_lowercase();
            if !without_effect.iter().any(|part| lower.contains(part)) {
                return Err(SettingError::new(&printable(&name), "is not supported"));
            }
            tracing::warn!(setting = name, "this setting of --cloud-config has no effect");
        }
        Ok(())
    }
}
