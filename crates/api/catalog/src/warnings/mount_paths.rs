//! Warnings about files of one volume whose paths collide.

use std::fmt;

use api_machinery::field::go_quote;

use super::collector::Warnings;
use crate::at::At;

/// A path is compared with at most this many earlier ones of its volume.
const MAX_COMPARED_PATHS: usize = 256;
const PROJECTIONS: [&str; 6] =
    ["configMap", "secret", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];

/// A file of a volume. `source` describes where it comes from, in projected volumes only.
struct File<'v> {
    path: &'v str,
    source: String,
}

impl<'v> File<'v> {
    fn new(path: &At<'_, 'v>, source: &str) -> File<'v> {
        File { path: path.text().trim_end_matches('/'), source: source.to_owned() }
    }

    fn contains(&self, other: &File) -> bool {
        other.path.strip_prefix(self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl fmt::Display for File<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&go_quote(self.path))?;
        if self.source.is_empty() { Ok(()) } else { write!(f, " ({})", self.source) }
    }
}

/// Compares each file of a volume with the earlier ones.
struct Overlaps<'v> {
    heading: String,
    earlier: Vec<File<'v>>,
}

impl<'v> Overlaps<'v> {
    fn new(volume: &str, description: &str) -> Overlaps<'v> {
        Overlaps {
            heading: format!("volume {volume} ({description}): overlapping paths"),
            earlier: Vec::new(),
        }
    }

    fn check(&mut self, files: Vec<File<'v>>, warnings: &mut Warnings) {
        for file in files.into_iter().filter(|file| !file.path.is_empty()) {
            for other in self.earlier.iter().filter(|other| other.contains(&file) || file.contains(other)) {
                warnings.add(format_args!("{}: {file} with {other}", self.heading));
            }
            if self.earlier.len() < MAX_COMPARED_PATHS {
                self.earlier.push(file);
            }
        }
    }
}

/// Follows upstream's `warningsForOverlappingVirtualPaths`.
pub(super) fn warn_about_overlaps(volume: &At, warnings: &mut Warnings) {
    let name = go_quote(volume.get("name").text());
    for (field, name_field) in [("configMap", "name"), ("secret", "secretName"), ("downwardAPI", "")] {
        let source = volume.get(field);
        if source.is_set() {
            let description = describe_source(field, source.get(name_field).text());
            Overlaps::new(&name, &description).check(item_files(&source, ""), warnings);
        }
    }

    let mut projected = Overlaps::new(&name, "Projected");
    for projection in volume.get("projected").get("sources").items() {
        if !projection.entries().any(|(_, source)| source.is_set()) {
            warnings.add(format_args!("volume {name} (Projected) has no sources provided"));
        }

        // A template may have several sources in one projection. The first that has files counts.
        let present = PROJECTIONS.into_iter().filter(|field| projection.get(field).is_set());
        let mut files = present.map(|field| projected_files(field, &projection.get(field)));
        projected.check(files.find(|files| !files.is_empty()).unwrap_or_default(), warnings);
    }
}

fn describe_source(field: &str, name: &str) -> String {
    match field {
        "configMap" => format!("ConfigMap {}", go_quote(name)),
        "secret" => format!("Secret {}", go_quote(name)),
        _ => "DownwardAPI".to_owned(),
    }
}

fn item_files<'v>(source: &At<'_, 'v>, description: &str) -> Vec<File<'v>> {
    source.get("items").items().map(|item| File::new(&item.get("path"), description)).collect()
}

fn projected_files<'v>(field: &str, source: &At<'_, 'v>) -> Vec<File<'v>> {
    match field {
        "serviceAccountToken" => vec![File::new(&source.get("path"), "ServiceAccountToken")],
        "clusterTrustBundle" => {
            let name = source.get(if source.get("name").is_set() { "name" } else { "signerName" }).text();
            vec![File::new(&source.get("path"), &format!("ClusterTrustBundle {}", go_quote(name)))]
        }
        "podCertificate" => vec![
            File::new(&source.get("certificateChainPath"), "PodCertificate chain"),
            File::new(&source.get("keyPath"), "PodCertificate key"),
            File::new(&source.get("credentialBundlePath"), "PodCertificate credential bundle"),
        ],
        _ => item_files(source, &describe_source(field, source.get("name").text())),
    }
}
