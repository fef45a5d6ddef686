//! The items of a CredentialProviderConfig, their validation, and the plugins that they name.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::bail;
use api_machinery::field::{Errors, Path, aggregate};
use api_machinery::names::is_qualified_name;
use jiff::SignedDuration;
use serde::Deserialize;
use serde_json::json;
use small_code::CollectBTree;

use crate::rules::lifecycle::go_duration;

/// The supported API versions. They are identical, except that only the first has service account fields.
pub(crate) const VERSIONS: [&str; 3] = [
    "credentialprovider.kubelet.k8s.io/v1",
    "credentialprovider.kubelet.k8s.io/v1alpha1",
    "credentialprovider.kubelet.k8s.io/v1beta1",
];

/// An item of `providers`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ProviderConfiguration {
    pub(crate) name: String,
    pub(crate) match_images: Vec<String>,
    pub(crate) default_cache_duration: Option<SignedDuration>,
    pub(crate) api_version: String,
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<Variable>,
    pub(crate) token_attributes: Option<TokenAttributes>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Variable {
    pub name: String,
    pub value: String,
}

/// `tokenAttributes`: what a plugin receives of the pod's service account.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct TokenAttributes {
    /// The audience of the token.
    pub service_account_token_audience: String,
    cache_type: String,
    require_service_account: Option<bool>,
    pub required_service_account_annotation_keys: Vec<String>,
    pub optional_service_account_annotation_keys: Vec<String>,
}

const CACHE_BY_ACCOUNT: &str = "ServiceAccount";
const CACHE_BY_TOKEN: &str = "Token";

/// Validates the providers, with the messages of upstream's `validateCredentialProviderConfig`.
pub(crate) fn validate(list: &[ProviderConfiguration]) -> Errors {
    let mut errors = Errors::new();
    let providers = Path::new("providers");
    if list.is_empty() {
        errors.required(&providers, "at least 1 item in plugins is required");
    }

    let mut names = BTreeSet::new();
    for (index, provider) in list.iter().enumerate() {
        let path = providers.index(index);
        provider.validate(&path, &mut errors);
        if !names.insert(&provider.name) {
            errors.duplicate(&path.child("name"), provider.name.as_str());
        }
    }
    errors
}

impl ProviderConfiguration {
    fn validate(&self, path: &Path<'_>, errors: &mut Errors) {
        let problem = match self.name.as_str() {
            "" => Some("provider name cannot be empty"),
            "." => Some("provider name cannot be '.'"),
            ".." => Some("provider name cannot be '..'"),
            name if name.contains('/') => Some("provider name cannot contain '/'"),
            name if name.contains(' ') => Some("provider name cannot contain spaces"),
            _ => None,
        };
        if let Some(problem) = problem {
            errors.invalid(&path.child("name"), self.name.as_str(), problem);
        }

        if self.api_version.is_empty() {
            errors.required(&path.child("apiVersion"), "");
        } else if !VERSIONS.contains(&self.api_version.as_str()) {
            errors.not_supported(&path.child("apiVersion"), self.api_version.as_str(), &VERSIONS);
        }

        let images = path.child("matchImages");
        if self.match_images.is_empty() {
            errors.required(&images, "at least 1 item in matchImages is required");
        }
        let is_forbidden =
            |letter: char| letter.is_whitespace() || letter.is_control() || "[]\\%#".contains(letter);
        for image in &self.match_images {
            if image.is_empty() || image.contains(is_forbidden) {
                errors.invalid(&images, image.as_str(), "match image is invalid");
            }
        }

        let cache_duration = path.child("defaultCacheDuration");
        match self.default_cache_duration {
            None => errors.required(&cache_duration, ""),
            Some(time) if time.is_negative() => {
                let time = format!("-{}", go_duration(time.unsigned_abs()));
                errors.invalid(&cache_duration, time, "must be greater than or equal to 0");
            }
            Some(_) => {}
        }

        if let Some(attributes) = &self.token_attributes {
            let path = path.child("tokenAttributes");
            if self.api_version != VERSIONS[0] {
                let detail = format!("tokenAttributes is only supported for {} API version", VERSIONS[0]);
                errors.forbidden(&path, detail);
            }
            attributes.validate(&path, errors);
        }
    }
}

impl TokenAttributes {
    pub fn needs_account(&self) -> bool {
        self.require_service_account == Some(true)
    }

    pub fn caches_by_token(&self) -> bool {
        self.cache_type == CACHE_BY_TOKEN
    }

    fn validate(&self, path: &Path<'_>, errors: &mut Errors) {
        if self.service_account_token_audience.is_empty() {
            errors.required(&path.child("serviceAccountTokenAudience"), "");
        }

        let required = &self.required_service_account_annotation_keys;
        let optional = &self.optional_service_account_annotation_keys;
        let required_path = path.child("requiredServiceAccountAnnotationKeys");
        match self.require_service_account {
            None => errors.required(&path.child("requireServiceAccount"), ""),
            Some(false) if !required.is_empty() => errors.forbidden(
                &required_path,
                "requireServiceAccount cannot be false when requiredServiceAccountAnnotationKeys is set",
            ),
            Some(_) => {}
        }

        validate_keys(&required_path, required, errors);
        validate_keys(&path.child("optionalServiceAccountAnnotationKeys"), optional, errors);
        let both: BTreeSet<_> = required.iter().filter(|key| optional.contains(key)).collect_btree();
        if !both.is_empty() {
            errors.invalid(path, json!(both), "annotation keys cannot be both required and optional");
        }

        let types = [CACHE_BY_ACCOUNT, CACHE_BY_TOKEN];
        let path = path.child("cacheType");
        if self.cache_type.is_empty() {
            let types = types.join(", ");
            let detail = format!(
                "cacheType is required to be set when tokenAttributes is specified. Supported values are: {types}"
            );
            errors.required(&path, detail);
        } else if !types.contains(&self.cache_type.as_str()) {
            errors.not_supported(&path, self.cache_type.as_str(), &types);
        }
    }
}

fn validate_keys(path: &Path<'_>, keys: &[String], errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for key in keys {
        for problem in is_qualified_name(&key.to_lowercase()) {
            errors.invalid(path, key.as_str(), problem);
        }
        if !seen.insert(key) {
            errors.duplicate(path, key.as_str());
        }
    }
}

/// A credential provider plugin.
#[derive(Clone, Debug)]
pub struct Provider {
    pub(crate) program: PathBuf,
    pub(crate) config: ProviderConfiguration,
}

impl Provider {
    /// The configured plugins, whose executables are in `directory`.
    pub fn load_all(
        list: &[ProviderConfiguration],
        directory: &std::path::Path,
    ) -> anyhow::Result<Vec<Provider>> {
        let errors = validate(list).into_vec();
        if !errors.is_empty() {
            bail!(aggregate(&errors));
        }

        let mut providers = Vec::new();
        for (index, config) in list.iter().enumerate() {
            let program = directory.join(&config.name);
            let is_executable = offload::fs::metadata(&program)
                .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0);
            if !is_executable {
                bail!(
                    "providers[{index}].name: plugin binary executable {} did not exist",
                    program.display()
                );
            }
            providers.push(Provider { program, config: config.clone() });
        }
        Ok(providers)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// The validation errors of a valid provider with these changes.
    fn problems(changes: &Value) -> Vec<String> {
        let sound = json!({"name": "ecr", "matchImages": ["*.example"], "defaultCacheDuration": "10m",
            "apiVersion": VERSIONS[0], "tokenAttributes": {"serviceAccountTokenAudience": "registry",
            "cacheType": "Token", "requireServiceAccount": true}});
        let changed = api_machinery::patch::merge::apply(&sound, changes);
        let configured = serde_json::from_value(changed).expect("known fields");
        validate(&[configured]).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_wrong_configuration_names_the_field() {
        assert!(problems(&json!({})).is_empty());
        for (changes, detail) in [
            (json!({"name": "a/b"}), "name: Invalid value: \"a/b\": provider name cannot contain '/'"),
            (json!({"name": ".."}), "name: Invalid value: \"..\": provider name cannot be '..'"),
            (
                json!({"matchImages": []}),
                "matchImages: Required value: at least 1 item in matchImages is required",
            ),
            (json!({"matchImages": ["a b"]}), "matchImages: Invalid value: \"a b\": match image is invalid"),
            (json!({"defaultCacheDuration": null}), "defaultCacheDuration: Required value"),
            (
                json!({"defaultCacheDuration": "-1m"}),
                "defaultCacheDuration: Invalid value: \"-1m0s\": must be greater than or equal to 0",
            ),
            (json!({"apiVersion": "", "tokenAttributes": null}), "apiVersion: Required value"),
            (
                json!({"apiVersion": "v1", "tokenAttributes": null}),
                "apiVersion: Unsupported value: \"v1\": supported values: \"credentialprovider.kubelet.k8s.io/v1\", \
                 \"credentialprovider.kubelet.k8s.io/v1alpha1\", \"credentialprovider.kubelet.k8s.io/v1beta1\"",
            ),
        ] {
            assert_eq!(problems(&changes), [format!("providers[0].{detail}")]);
        }
        let [none, one] = [validate(&[]), validate(&vec![ProviderConfiguration::default(); 2])];
        assert_eq!(none.iter().next().expect("one").field, "providers");
        assert!(one.iter().any(|error| error.to_string() == "providers[1].name: Duplicate value: \"\""));
    }

    #[test]
    fn token_attributes_are_validated() {
        for (changes, detail) in [
            (json!({"serviceAccountTokenAudience": ""}), ".serviceAccountTokenAudience: Required value"),
            (json!({"requireServiceAccount": null}), ".requireServiceAccount: Required value"),
            (
                json!({"requireServiceAccount": false, "requiredServiceAccountAnnotationKeys": ["a"]}),
                ".requiredServiceAccountAnnotationKeys: Forbidden: requireServiceAccount cannot be false when \
                 requiredServiceAccountAnnotationKeys is set",
            ),
            (
                json!({"requiredServiceAccountAnnotationKeys": ["a.example/B", "a.example/B"]}),
                ".requiredServiceAccountAnnotationKeys: Duplicate value: \"a.example/B\"",
            ),
            (
                json!({"optionalServiceAccountAnnotationKeys": ["/b"]}),
                ".optionalServiceAccountAnnotationKeys: Invalid value: \"/b\": prefix part must be non-empty",
            ),
            (
                json!({"requiredServiceAccountAnnotationKeys": ["a"], "optionalServiceAccountAnnotationKeys": ["a"]}),
                ": Invalid value: [\"a\"]: annotation keys cannot be both required and optional",
            ),
            (
                json!({"cacheType": null}),
                ".cacheType: Required value: cacheType is required to be set when tokenAttributes is specified. \
                 Supported values are: ServiceAccount, Token",
            ),
            (
                json!({"cacheType": "Pod"}),
                ".cacheType: Unsupported value: \"Pod\": supported values: \"ServiceAccount\", \"Token\"",
            ),
        ] {
            let problems = problems(&json!({"tokenAttributes": changes}));
            assert_eq!(problems, [format!("providers[0].tokenAttributes{detail}")]);
        }
        assert_eq!(
            problems(&json!({"apiVersion": VERSIONS[1]})),
            ["providers[0].tokenAttributes: Forbidden: tokenAttributes is only supported for \
              credentialprovider.kubelet.k8s.io/v1 API version"]
        );
    }
}
