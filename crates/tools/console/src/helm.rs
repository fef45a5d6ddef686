//! Reads the Secrets in which Helm keeps each revision of a release.
//!
//! Whoever may create a Secret chooses what it holds, and gzip expands that a thousandfold. So one release is decoded at a
//! time, only the fields that are used, and little of those is kept.

use std::io::Read;

use anyhow::{Context as _, Result, ensure};
use api_machinery::value_ext::ValueExt;
use api_machinery::{decode, untrusted_json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::cluster::entry::shorten;
use crate::{api, containment, yaml};

pub const SECRET_TYPE: &str = "helm.sh/release.v1";
/// The objects of a manifest that are decoded. Further ones are only counted.
pub const MAX_OBJECTS: usize = 500;
const MAX_RELEASE_BYTES: u64 = 32 << 20;
/// Of the values, the notes or the manifest, when they are revealed.
const MAX_PART_BYTES: usize = 3 << 20;
const MAX_NAME_CHARACTERS: usize = 253;

static DECODING: Semaphore = Semaphore::const_new(1);

/// Its values, notes and manifest are as confidential as the Secret.
#[derive(Deserialize)]
pub struct Release {
    chart: Option<Fields>,
    info: Option<Fields>,
    config: Option<Box<RawValue>>,
    manifest: Option<String>,
    hooks: Option<Box<RawValue>>,
}

/// What is used of a release's `chart`, of that one's `metadata`, and of its `info`. One type takes less code than three.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Fields {
    metadata: Option<Box<Fields>>,
    name: String,
    version: String,
    app_version: String,
    description: String,
    notes: String,
}

/// Decodes a Secret's release, and returns what `extract` takes from it.
pub async fn read<T: Send + 'static>(secret: &Value, extract: fn(Release) -> T) -> Result<T> {
    let encoded = secret.str_at("/data/release").to_owned();
    let turn = DECODING.acquire().await?;
    let decoding = small_code::spawn_blocking(move || {
        // The work goes on if its request is cancelled.
        let _turn = turn;
        containment::run(|| decode_release(&encoded).map(extract))
    });
    decoding.await??
}

fn decode_release(encoded: &str) -> Result<Release> {
    // Helm encodes it once, and the API again.
    let compressed = STANDARD.decode(STANDARD.decode(encoded)?)?;
    let mut json = Vec::new();
    GzDecoder::new(&compressed[..]).take(MAX_RELEASE_BYTES + 1).read_to_end(&mut json)?;
    ensure!(json.len() as u64 <= MAX_RELEASE_BYTES, "the release is larger than 32 MiB");

    // The parser's error could quote a password.
    untrusted_json::from_slice(&json).ok().context("it is not in Helm's format")
}

/// What lists show of a revision.
pub struct Summary {
    pub chart: String,
    pub app_version: String,
    /// The revision that this one is a rollback to.
    pub restored: Option<u64>,
}

/// The objects of a manifest.
pub struct Objects {
    /// Of the first [`MAX_OBJECTS`].
    pub references: Vec<Value>,
    pub total: usize,
    /// `None` if they are too many, too large or invalid.
    pub hooks: Option<Vec<Hook>>,
}

/// An object that Helm creates at a step of a release, and may delete after it.
pub struct Hook {
    pub reference: Value,
    pub has_failed: bool,
}

/// What Reveal shows under one heading.
pub struct Part {
    pub title: &'static str,
    /// `None` if it is too large.
    pub text: Option<String>,
}

impl Release {
    pub fn summary(self) -> Summary {
        let chart = self.chart.unwrap_or_default().metadata.unwrap_or_default();
        let description = self.info.unwrap_or_default().description;
        let short = |text: &str| shorten(text, MAX_NAME_CHARACTERS);
        Summary {
            chart: format!("{}-{}", short(&chart.name), short(&chart.version)),
            app_version: short(&chart.app_version),
            // Helm records this nowhere else.
            restored: description.strip_prefix("Rollback to ").and_then(|number| number.parse().ok()),
        }
    }

    /// `None` if the manifest is not valid YAML.
    pub fn objects(self) -> Option<Objects> {
        let manifest = self.manifest.unwrap_or_default();
        let is_content = |line: &str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
        // As Helm splits it.
        let documents = manifest.strip_prefix("---").unwrap_or(&manifest).split("\n---");
        let mut documents = documents.filter(|document| document.lines().any(is_content));

        let mut references = Vec::new();
        for document in documents.by_ref().take(MAX_OBJECTS) {
            references.push(reference_to(&decode::yaml(document.as_bytes(), None).ok()?.value));
        }
        Some(Objects {
            total: references.len() + documents.count(),
            references,
            hooks: parse_hooks(self.hooks.as_deref()),
        })
    }

    pub fn confidential_parts(self) -> Vec<Part> {
        let info = self.info.unwrap_or_default();
        let values = match self.config.as_deref().map(RawValue::get) {
            None => Some(String::new()),
            Some(json) if json.len() > MAX_PART_BYTES => None,
            Some(json) => api::parse(json.as_bytes()).ok().and_then(|values| yaml::to_text(&values).ok()),
        };

        let part = |title, text: Option<String>| Part {
            title,
            text: text.filter(|text| text.len() <= MAX_PART_BYTES),
        };
        vec![
            part("Outcome", Some(info.description)),
            part("Values", values),
            part("Notes", Some(info.notes)),
            part("Manifest", Some(self.manifest.unwrap_or_default())),
        ]
    }
}

fn parse_hooks(json: Option<&RawValue>) -> Option<Vec<Hook>> {
    let json = json.map_or("[]", RawValue::get);
    if json.len() > MAX_PART_BYTES {
        return None;
    }

    let recorded = api::parse(json.as_bytes()).ok()?;
    if recorded.array_or_empty().len() > MAX_OBJECTS {
        return None;
    }

    let mut hooks = Vec::new();
    for hook in recorded.array_or_empty() {
        let object = decode::yaml(hook.str_field("manifest").as_bytes(), None).ok()?.value;
        hooks.push(Hook {
            reference: reference_to(&object),
            has_failed: hook["last_run"]["phase"] == "Failed",
        });
    }
    Some(hooks)
}

fn reference_to(object: &Value) -> Value {
    let field = |path: &str| object.pointer(path)?.as_str().map(|text| shorten(text, MAX_NAME_CHARACTERS));
    json!({
        "apiVersion": field("/apiVersion"), "kind": field("/kind"),
        "namespace": field("/metadata/namespace"), "name": field("/metadata/name"),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn secret_with(release: &Value) -> Value {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(release.to_string().as_bytes()).expect("it is in memory");
        let encoded = STANDARD.encode(STANDARD.encode(encoder.finish().expect("it is in memory")));
        json!({"data": {"release": encoded}})
    }

    #[tokio::test]
    async fn little_is_kept_of_a_large_release() {
        let long = "x".repeat(MAX_PART_BYTES + 1);
        let manifest =
            "---\n# Source: a\nkind: Pod\nmetadata: {name: web}\n---\n# empty\n".repeat(MAX_OBJECTS + 7);
        let secret = secret_with(&json!({
            "chart": {"metadata": {"name": long, "version": "1"}}, "info": {"notes": long},
            "config": {"pin": 1}, "manifest": manifest,
        }));

        let summary = read(&secret, Release::summary).await.expect("a release");
        assert!(summary.chart.len() < 300 && summary.chart.ends_with("…-1"));

        let objects = read(&secret, Release::objects).await.expect("a release").expect("valid YAML");
        assert_eq!((objects.references.len(), objects.total), (MAX_OBJECTS, MAX_OBJECTS + 7));
        assert_eq!(objects.references[0]["name"], "web");

        let parts = read(&secret, Release::confidential_parts).await.expect("a release");
        assert_eq!([parts[1].text.as_deref(), parts[2].text.as_deref()], [Some("pin: 1\n"), None]);
    }

    #[tokio::test]
    async fn an_error_quotes_nothing_of_the_release() {
        let outcome = read(&secret_with(&json!({"info": "password"})), Release::summary).await;
        assert_eq!(outcome.err().expect("it is invalid").to_string(), "it is not in Helm's format");
    }
}
