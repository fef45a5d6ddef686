//! The shared `config` and `credentials` files of AWS's tools.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use crate::environment::{Environment, SettingError, read_file};

/// The settings of a profile, by lower-case name. Empty values are left out.
pub type Profile = BTreeMap<String, String>;

/// The profiles of both files. A setting in `credentials` overrides one in `config`.
#[derive(Default)]
pub(super) struct Profiles {
    all: BTreeMap<String, Profile>,
    /// The name of the profile in use.
    pub selected: String,
}

impl Profiles {
    /// Reads the files. Missing ones count as empty, but a profile that `AWS_PROFILE` names must exist.
    pub fn load(environment: &Environment) -> Result<Self, SettingError> {
        let named = environment.var("AWS_PROFILE").or_else(|| environment.var("AWS_DEFAULT_PROFILE"));
        let mut profiles = Self { all: BTreeMap::new(), selected: named.unwrap_or("default").to_owned() };

        let config = read_profile_file(environment, "AWS_CONFIG_FILE", "config")?;
        for (section, settings) in parse(&config) {
            let name = match section.strip_prefix("profile ") {
                Some(name) => name.trim().trim_matches('"'),
                None if section == "default" => "default",
                None => continue,
            };
            profiles.all.entry(name.to_owned()).or_default().extend(settings);
        }

        let credentials = read_profile_file(environment, "AWS_SHARED_CREDENTIALS_FILE", "credentials")?;
        for (name, settings) in parse(&credentials) {
            profiles.all.entry(name).or_default().extend(settings);
        }

        if let Some(name) = named
            && !profiles.all.contains_key(name)
        {
            return Err(SettingError::new("AWS_PROFILE", format!("there is no profile {name:?}")));
        }
        Ok(profiles)
    }

    pub fn get(&self, name: &str) -> Option<&Profile> {
        self.all.get(name)
    }

    /// A setting of the profile in use.
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.get(&self.selected)?.get(key).map(String::as_str)
    }
}

fn read_profile_file(environment: &Environment, variable: &str, name: &str) -> Result<String, SettingError> {
    let default = format!("~/.aws/{name}");
    let path = environment.var(variable).unwrap_or(&default);
    let path = match (path.strip_prefix("~/"), environment.var("HOME")) {
        (Some(relative), Some(home)) => PathBuf::from(home).join(relative),
        (Some(_), None) => return Ok(String::new()),
        (None, _) => PathBuf::from(path),
    };

    match read_file(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(String::new())
        }
        text => text.map_err(|error| SettingError::new(variable, error)),
    }
}

/// The sections of an INI file. Settings that are nested below another, as those of `s3` are, are skipped.
pub fn parse(text: &str) -> BTreeMap<String, Profile> {
    let mut sections: BTreeMap<String, Profile> = BTreeMap::new();
    let mut section = None;
    // The indentation of the last setting without a value.
    let mut parent: Option<usize> = None;

    for raw in text.trim_start_matches('\u{feff}').lines() {
        let line = raw.trim();
        let indentation = raw.len() - raw.trim_start().len();
        if line.is_empty()
            || line.starts_with(['#', ';'])
            || parent.is_some_and(|parent| indentation > parent)
        {
            continue;
        }

        parent = None;
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = Some(sections.entry(name.trim().to_owned()).or_default());
        } else if let (Some((key, value)), Some(settings)) = (line.split_once(['=', ':']), section.as_mut()) {
            match value.trim() {
                "" => parent = Some(indentation),
                value => {
                    settings.insert(key.trim().to_ascii_lowercase(), value.to_owned());
                }
            }
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_case_and_nested_settings_are_understood() {
        let text = "\u{feff}# top\r\nstray = 1\r\n[ a ] ; note\r\nRegion=r1\r\ns3 =\r\n  region = nested\r\n\
                    role_arn = arn:aws:iam::1:role/x\r\n; key = no\r\n[b]\r\n  token = x==\r\n";
        let expected = serde_json::json!({
            "a": {"region": "r1", "role_arn": "arn:aws:iam::1:role/x"}, "b": {"token": "x=="},
        });
        assert_eq!(serde_json::json!(parse(text)), expected);
    }
}
