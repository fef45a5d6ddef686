//! Reads manifests from files, directories, standard input and kustomize, as kubectl does.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::meta;
use host::process::{Command, LinuxRunner, Runner as _};
use offload::PathExt;
use serde_json::Value;
use small_code::StableSort;

use super::flags::FileFlags;
use crate::gitops::name_hook;
use crate::release::Manifests;

const MAX_FILE_BYTES: u64 = 32 << 20;
const MAX_OBJECTS: usize = 10_000;
const MAX_DIRECTORY_ENTRIES: usize = 100_000;
const KUSTOMIZATIONS: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// `helm template` begins each document with this, and the path of its template.
const HELM_SOURCE: &str = "# Source: ";

#[derive(Default)]
struct Reader {
    manifests: Manifests,
    /// Each with its rank in the order in which they are applied.
    objects: Vec<(u8, Value)>,
}

/// The objects are sorted, with those first that others need.
pub async fn read(flags: &FileFlags, timeout: Duration) -> Result<Manifests> {
    let mut reader = Reader::default();
    if let Some(directory) = &flags.kustomize {
        reader.add(&kustomize(directory, timeout).await?).context("the output of kustomize")?;
    }

    for path in &flags.filename {
        let files = manifest_files(path, flags.recursive)
            .with_context(|| format!("cannot read {}", path.display()))?;
        for file in files {
            let bytes = read_limited(&file).with_context(|| format!("cannot read {}", file.display()))?;
            let hint = match file.file_stem().and_then(|stem| stem.to_str()) {
                Some("kustomization") => " (for a kustomization, use -k)",
                Some("Chart") => " (for a chart, pass the output of `helm template`)",
                _ => "",
            };
            reader.add(&bytes).with_context(|| format!("{}{hint}", file.display()))?;
        }
    }

    reader.objects.stable_sort_by_key(|(rank, _)| *rank);
    Ok(Manifests {
        objects: reader.objects.into_iter().map(|(_, object)| object).collect(),
        ..reader.manifests
    })
}

/// The objects of `--from`. Its directories are read like those of `new`, unless they have a kustomization.
pub async fn read_previous(paths: &[PathBuf], new: &FileFlags, timeout: Duration) -> Result<Vec<Value>> {
    let stdin = PathBuf::from("-");
    ensure!(
        !(paths.contains(&stdin) && new.filename.contains(&stdin)),
        "only one of --from and --filename can be -"
    );

    let mut objects = Vec::new();
    for path in paths {
        let is_kustomization = KUSTOMIZATIONS.iter().any(|name| path.join(name).is_regular_file());
        let flags = if is_kustomization {
            FileFlags { filename: Vec::new(), recursive: false, kustomize: Some(path.clone()) }
        } else {
            FileFlags { filename: vec![path.clone()], recursive: new.recursive, kustomize: None }
        };
        objects.extend(read(&flags, timeout).await.context("--from")?.objects);
        ensure!(objects.len() <= MAX_OBJECTS, "--from has more than {MAX_OBJECTS} objects");
    }
    Ok(objects)
}

impl Reader {
    fn add(&mut self, bytes: &[u8]) -> Result<()> {
        self.objects.extend(addons::parse_objects(bytes, name_hook)?);
        ensure!(self.objects.len() <= MAX_OBJECTS, "the manifests have more than {MAX_OBJECTS} objects");

        let text = format!("\n{}", as_text(bytes)?);
        for source in text.split(&format!("\n{HELM_SOURCE}")).skip(1) {
            let (path, documents) = source.split_once('\n').unwrap_or_default();
            let is_template = path.contains("/templates/");
            if path.contains("://") || !(is_template || path.contains("/crds/")) {
                continue;
            }

            self.manifests.chart = path.split('/').next().map(str::to_owned);
            if !is_template {
                let crds = addons::parse_objects(documents.as_bytes(), name_hook)?;
                self.manifests.chart_crds.extend(crds.iter().map(|(_, crd)| meta::name(crd).to_owned()));
            }
        }
        Ok(())
    }
}

/// A manifest with line feeds. PowerShell writes Helm's output in UTF-16.
fn as_text(bytes: &[u8]) -> Result<String> {
    Ok(api_machinery::decode::yaml::decode_text(bytes)?.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The user's own kubectl renders it, so the result is what `kubectl apply -k` would apply.
async fn kustomize(directory: &Path, timeout: Duration) -> Result<Vec<u8>> {
    let mut command = Command::new("kubectl").args(["kustomize", "--"]).args([directory]).timeout(timeout);
    command.output_limit = MAX_FILE_BYTES as usize + 1;

    let output = LinuxRunner.run(&command).await.context("-k runs `kubectl kustomize`")?;
    ensure!(
        output.stdout.len() as u64 <= MAX_FILE_BYTES,
        "the kustomization has more than {} MiB",
        MAX_FILE_BYTES >> 20
    );
    Ok(output.stdout)
}

fn manifest_files(path: &Path, is_recursive: bool) -> Result<Vec<PathBuf>> {
    if !path.is_directory() {
        return Ok(vec![path.to_owned()]);
    }

    let mut files = Vec::new();
    let mut directories = vec![path.to_owned()];
    let mut entries = 0;
    while let Some(directory) = directories.pop() {
        for entry in directory.read_dir()? {
            entries += 1;
            ensure!(entries <= MAX_DIRECTORY_ENTRIES, "it has more than {MAX_DIRECTORY_ENTRIES} entries");

            // As in kubectl, a link to a directory is not followed.
            let entry = entry?;
            let file = entry.path();
            if entry.file_type()?.is_dir() {
                if is_recursive {
                    directories.push(file);
                }
            } else if has_manifest_extension(&file) {
                files.push(file);
            }
        }
    }

    files.stable_sort();
    Ok(files)
}

fn has_manifest_extension(file: &Path) -> bool {
    file.extension().is_some_and(|extension| ["json", "yaml", "yml"].iter().any(|known| extension == *known))
}

fn read_limited(path: &Path) -> Result<Vec<u8>> {
    let source: Box<dyn std::io::Read> =
        if path == Path::new("-") { Box::new(std::io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    source.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_FILE_BYTES, "it has more than {} MiB", MAX_FILE_BYTES >> 20);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn helms_comments_are_found_in_any_encoding() {
        let text = "---\n# Source: shop/crds/a.yaml\n{apiVersion: v1, kind: A, metadata: {name: a}}\n";
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.into(), text.replace('\n', "\r").into_bytes(), utf16] {
            let mut reader = Reader::default();
            reader.add(&bytes).expect("valid");
            assert_eq!(reader.manifests.chart.as_deref(), Some("shop"));
            assert_eq!(reader.manifests.chart_crds, ["a"]);
        }
    }
}
