//! Relates an error about a file to the container's mounts and security context.

use std::path::Path;

use api_machinery::value_ext::ValueExt;
use pod_rules::volumes;
use serde_json::{Value, json};
use small_code::StableSort;

use crate::connections::dependencies;
use crate::explanation::Cause;
use crate::explanation::advice::{Name, advice};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::Effect;
use crate::explanation::similar;
use crate::general::log_lines::mentions;
use crate::general::logs::Failure;
use crate::general::sources;
use crate::general::subject::ContainerSubject;
use crate::snapshot::MAX_PARTS;
use crate::snapshot::evidence::Request;
use crate::text::Text;

/// The most paths of one error that are tried.
const MAX_PATHS: usize = 8;
/// The words of the C library, and the names of errors and exceptions. The first match applies: Java reports any failure to
/// open a file as a `FileNotFoundException`.
const WORDS: [(CauseKind, &[&str]); 6] = [
    (CauseKind::ReadOnly, &["read-only file", "erofs", "readonlyfilesystem"]),
    (
        CauseKind::Denied,
        &[
            "permission denied",
            "not permitted",
            "eacces",
            "permissions",
            "accessdenied",
            "is denied",
            "not writ",
            "wrong ownership",
        ],
    ),
    (CauseKind::NotAFile, &["is a directory", "not a directory", "eisdir"]),
    (
        CauseKind::MissingFile,
        &[
            "no such file",
            "nosuchfile",
            "not found",
            "filenotfound",
            "enoent",
            "not find",
            "can't open",
            "does not exist",
            "missing",
        ],
    ),
    (CauseKind::FullVolume, &["no space left", "enospc"]),
    (
        CauseKind::InvalidFile,
        &[
            "syntax",
            "pars",
            "unexpected",
            "invalid",
            "unknown",
            "not allowed",
            "not terminated",
            "bad directive",
            "unresolved config",
        ],
    ),
];
/// Programs that walk a tree or read the kernel's files are refused some of these as a matter of course.
const OFTEN_DENIED: [&str; 3] = ["/lost+found", "/proc/", "/sys/"];

/// An error with one of the paths that it names.
struct FileError<'a> {
    container: &'a ContainerSubject<'a>,
    error: Failure<'a>,
    /// Empty if it names none.
    path: &'a str,
    /// The innermost mount that contains the path.
    mount: Option<&'a Value>,
}

/// The paths of the files that an error is about, from the last.
pub fn named_paths(text: &str) -> Vec<&str> {
    paths_in(text, false)
}

/// A position is a path with a line's number, or the script that reports the error. Only a syntax error is about that file.
fn paths_in(text: &str, with_positions: bool) -> Vec<&str> {
    let mut paths = Vec::new();
    for word in text.split(|letter: char| letter.is_whitespace() || "\"'`,;()[]\\=".contains(letter)) {
        // The rest of a URL looks like a path.
        let word = word.strip_prefix("file://").unwrap_or(word);
        let mut parts = word.split(':').skip_while(|part| !part.starts_with('/'));
        let Some(path) = parts.next().filter(|path| path.len() > 1 && !path.starts_with("//")) else {
            continue;
        };

        let has_line = parts.next().is_some_and(|line| line.parse::<u32>().is_ok());
        if with_positions || !has_line {
            paths.push(path.trim_end_matches('.'));
        }
    }

    let is_reporter =
        paths.len() > 1 && text.strip_prefix(paths[0]).is_some_and(|rest| rest.starts_with(": "));
    paths.drain(..usize::from(is_reporter && !with_positions));
    paths.into_iter().rev().take(MAX_PATHS).collect()
}

pub fn explain(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    let (kind, _) = WORDS.into_iter().find(|(_, words)| mentions(error.text, words))?;
    let mut paths = paths_in(error.text, kind == CauseKind::InvalidFile);
    if paths.is_empty() && kind != CauseKind::InvalidFile {
        paths.push("");
    }

    // Some servers call their one file just "the configuration".
    let is_assumed = paths.is_empty() && mentions(error.text, &["config", "directive"]) && !error.needs_match;
    if is_assumed {
        paths.extend(container.command_line().into_iter().flat_map(named_paths).take(MAX_PATHS));
    }

    let mut errors = Vec::from_iter(paths.into_iter().map(|path| FileError {
        container,
        error,
        path,
        mount: container.mount_containing(path),
    }));
    if kind == CauseKind::Denied {
        errors.stable_sort_by_key(|error| !error.is_on_writable_volume());
    }

    let cause = errors.iter().find_map(|error| error.cause(kind))?;
    Some(Cause { kind, is_guess: cause.is_guess || is_assumed, ..cause })
}

impl FileError<'_> {
    fn cause(&self, kind: CauseKind) -> Option<Cause> {
        if self.error.needs_match && !self.matches_spec(kind) {
            return None;
        }

        match kind {
            CauseKind::ReadOnly => self.read_only(),
            CauseKind::Denied => self.denied(),
            CauseKind::NotAFile => misspelled_sub_path(self.container).or_else(|| self.directory()),
            CauseKind::MissingFile => self.not_found(),
            CauseKind::FullVolume => self.full_volume(),
            _ => {
                let source = sources::of_volume(self.volume()).into_iter().next()?;
                let cause = Cause::new(text!("{} comes from {}", self.path, source.label()));
                Some(self.container.pod.then_restart(cause.fix("Correct it there.")))
            }
        }
    }

    /// Whether the spec has a part in this error, so that it is not just a client's.
    fn matches_spec(&self, kind: CauseKind) -> bool {
        match kind {
            CauseKind::ReadOnly => !self.path.is_empty(),
            CauseKind::Denied => {
                (self.mount.is_some() || self.is_in_settings())
                    && !OFTEN_DENIED.iter().any(|part| self.path.contains(part))
            }
            CauseKind::NotAFile => self.mount.is_some_and(|mount| mount["mountPath"] == self.path),
            _ => !self.error.is_about_request,
        }
    }

    /// Whether the container's command or environment has the path.
    fn is_in_settings(&self) -> bool {
        let variables = dependencies::environment(self.container);
        let mut settings =
            self.container.command_line().into_iter().chain(variables.values().map(String::as_str));
        !self.path.is_empty() && settings.any(|setting| setting.contains(self.path))
    }

    /// Clients request files that are in no volume.
    fn may_be_needed(&self) -> bool {
        !self.error.needs_match || self.is_in_settings()
    }

    fn is_on_writable_volume(&self) -> bool {
        self.mount.is_some() && sources::of_volume(self.volume()).is_empty()
    }

    fn volume(&self) -> &Value {
        self.mount.map_or(&Value::Null, |mount| self.container.volume_of(mount))
    }

    /// Whether the volume is a hostPath, or a PVC that is bound to one.
    fn is_on_host_path(&self) -> bool {
        let snapshot = self.container.pod.snapshot;
        let pvc = self.volume()["persistentVolumeClaim"]["claimName"].as_str();
        let bound = snapshot
            .claims
            .iter()
            .find(|claim| claim.metadata.name.as_deref() == pvc)
            .and_then(|claim| Request::get("v1/persistentvolumes", "", volumes::volume_name(claim)?))
            .and_then(|request| snapshot.evidence.get(request));
        bound.as_ref().map_or(self.volume(), |volume| &volume["spec"])["hostPath"].is_object()
    }

    fn read_only(&self) -> Option<Cause> {
        let Some(mount) = self.mount else {
            if self.container.security("readOnlyRootFilesystem") != true {
                return None;
            }
            let cause = Cause::new(
                "its securityContext sets readOnlyRootFilesystem, and no volume is mounted where it writes",
            );
            return Some(cause.fix("Mount an emptyDir at that directory."));
        };

        let directory = mount.str_field("mountPath");
        Some(match sources::of_volume(self.volume()).first() {
            Some(source) => {
                Cause::new(text!("{} is a mount of {}, which is always read-only", directory, source.label()))
                    .fix("Write elsewhere, or copy the files to an emptyDir in an init container.")
            }
            None => Cause::new(text!(
                "the volume {} is mounted readOnly at {}",
                mount.str_field("name"),
                directory
            ))
            .fix("Write elsewhere. If it may change those files, remove readOnly."),
        })
    }

    fn denied(&self) -> Option<Cause> {
        let container = self.container;
        let volume = self.volume();
        let (user, origin) = match container.security("runAsUser").as_i64() {
            Some(user) => (Some(user), "runAsUser"),
            None => (container.status["user"]["linux"]["uid"].as_i64(), "the USER of its image"),
        };
        let user = user.filter(|user| *user != 0);

        // Databases, SSH and cloud APIs use the same words.
        let is_of_other_system = mentions(self.error.text, &["denied for ", "denied to ", "(publickey"])
            || !mentions(self.error.text, &["permission denied", "not permitted", "eacces"]);
        if self.path.is_empty() && is_of_other_system {
            return None;
        }

        for field in ["configMap", "secret", "projected"] {
            if let Some(mode) = volume[field]["defaultMode"].as_i64() {
                return Some(self.denied_by_mode(field, mode, user));
            }
        }

        if let Some(user) = user {
            let cause = Cause::new(text!(
                "it runs as user {} ({}), who lacks that permission",
                user,
                Text::from(origin)
            ));
            let has_pvc = container
                .mounts()
                .iter()
                .any(|mount| container.volume_of(mount)["persistentVolumeClaim"].is_object());
            return Some(cause.fix(match self.mount {
                Some(_) if self.is_on_host_path() => {
                    "Change the owner of the hostPath directory: fsGroup does not apply to it."
                }
                Some(_) if container.pod.spec()["securityContext"]["fsGroup"].is_number() => {
                    "Change the files' owner or mode in an init container: the pod's fsGroup has not given it access."
                }
                Some(_) => "Set the pod's fsGroup, or change the files' owner in an init container.",
                None if self.path.is_empty() && has_pvc => {
                    "If it writes to its PVC, set the pod's fsGroup, or change the files' owner in an init container."
                }
                None => "Mount an emptyDir where it writes, or use an image that is built for this user.",
            }));
        }

        let dropped = container.security("capabilities").get("drop")?;
        Some(
            Cause::new(text!("it needs one of the capabilities that its securityContext drops: {}", dropped))
                .guess()
                .fix("Add that capability."),
        )
    }

    /// `field` is the source of the volume, which has the `defaultMode`. `user` is `None` for root, or if it is not set.
    fn denied_by_mode(&self, field: &str, mode: i64, user: Option<i64>) -> Cause {
        let FileError { container, path, .. } = self;
        let volume = self.volume();
        let files = text!(
            "{} is in the volume {}, whose files have defaultMode {}",
            path,
            volume.str_field("name"),
            format!("0{mode:o}")
        );

        if let Some(user) = user
            && mode & 0o004 == 0
        {
            let cause = Cause::new(text!("{} and belong to root, but it runs as user {}", files, user));
            return cause.fix("Set the pod's fsGroup, or a defaultMode that lets this user read them.");
        }

        if mode & 0o111 == 0 && container.command_line().iter().any(|word| word.contains(path)) {
            // Only for those who may read them: the volume may also hold keys.
            let executable = mode | (mode & 0o444) >> 2;
            let cause = Cause::new(text!("{} and are not executable", files))
                .fix(advice!("Set defaultMode to {}.", Name::new(&format!("0{executable:o}"))));
            let patch = json!({"volumes": [{"name": volume["name"], field: {"defaultMode": executable}}]});
            return container.pod.with_patch(cause, Effect::Fixes, &patch);
        }
        Cause::new(files)
    }

    fn directory(&self) -> Option<Cause> {
        let mounts = self.container.mounts();
        let looks_like_file = |mount: &&Value| Path::new(mount.str_field("mountPath")).extension().is_some();
        let mount = self
            .mount
            .or_else(|| mounts.iter().find(looks_like_file))
            .filter(|mount| mount["subPath"].is_null())?;

        let cause = Cause::new(text!(
            "the volume {} is mounted as a directory at {}",
            mount.str_field("name"),
            mount.str_field("mountPath")
        ));
        Some(cause.fix("To mount one file, add a subPath with its key."))
    }

    fn not_found(&self) -> Option<Cause> {
        let FileError { container, path, .. } = self;
        let pod = container.pod;
        let file = Path::new(path).file_name()?.to_str()?;
        let Some(mount) = self.mount else { return self.mounted_elsewhere(file) };
        let directory = mount.str_field("mountPath");

        let Some(source) = sources::of_volume(self.volume()).first().copied() else {
            // A socket comes from a server that has not started, and never from the image.
            let is_socket = path.ends_with(".sock") || mentions(self.error.text, &["unix", "socket"]);
            if is_socket || !self.may_be_needed() {
                return None;
            }
            let cause = text!(
                "the volume {} is mounted at {}, lacks that file, and hides what the image has there",
                mount.str_field("name"),
                directory
            );
            return Some(Cause::new(cause).fix("Put the file into the volume, or mount that elsewhere."));
        };
        if let Some(cause) = sources::unresolved(pod.snapshot, pod.namespace(), &source) {
            return Some(
                Cause::new(text!("the optional volume at {} is empty", directory)).because(vec![cause]),
            );
        }

        let object = source.kind.get(pod.snapshot, pod.namespace(), source.name)?;
        let items = ["/configMap/items", "/secret/items"]
            .into_iter()
            .flat_map(|pointer| self.volume().array_at(pointer));
        let mut files: Vec<&str> = items.map(|item| item.str_field("path")).collect();
        if files.is_empty() {
            files = sources::keys(&object);
        }
        if files.contains(&file) || mount["subPath"].is_string() {
            return missing_interpreter(path, object["data"][file].str_or_empty())
                .map(|cause| pod.then_restart(cause));
        }

        let cause = Cause::new(text!(
            "{} is a mount of {}, which has only: {}",
            directory,
            source.label(),
            similar::list(&files)
        ));
        Some(pod.then_restart(match similar::closest(file, &files) {
            Some(similar) => cause.fix(advice!("Rename {} to the file that the application reads, or change that path.", Name::new(similar))),
            None if !self.may_be_needed() => return None,
            None => cause.fix("The mount hides the image's files in that directory. Add the file, or mount single files with subPath."),
        }))
    }

    fn full_volume(&self) -> Option<Cause> {
        let mounts = if self.path.is_empty() {
            self.container.mounts()
        } else {
            self.mount.map_or(&[][..], std::slice::from_ref)
        };
        for volume in mounts.iter().map(|mount| self.container.volume_of(mount)) {
            let Some(limit) = volume["emptyDir"]["sizeLimit"].as_str() else { continue };
            let cause = Cause::new(text!(
                "its emptyDir {} has reached its sizeLimit of {}",
                volume.str_field("name"),
                limit
            ));
            return Some(cause.guess().fix("Raise the sizeLimit."));
        }

        // PostgreSQL names a segment without its directory.
        if !self.path.starts_with("/dev/shm") && !mentions(self.error.text, &["shared memory"]) {
            return None;
        }
        Some(Cause::new("/dev/shm has only 64Mi").fix("Mount an emptyDir with the medium Memory there."))
    }

    /// A volume that has the file, or may have it, but is not mounted where the container looks.
    fn mounted_elsewhere(&self, file: &str) -> Option<Cause> {
        let pod = self.container.pod;
        for volume in
            pod.spec().array_field("volumes").iter().take(MAX_PARTS).take_while(|_| pod.snapshot.has_time())
        {
            let name = volume.str_field("name");
            let has_file = sources::of_volume(volume).iter().any(|source| {
                let object = source.kind.get(pod.snapshot, pod.namespace(), source.name);
                object.is_some_and(|object| sources::keys(&object).contains(&file))
            });
            let is_written_by_other = pod
                .containers()
                .iter()
                .any(|other| other.name() != self.container.name() && command_names_file(other, name, file));

            if has_file || is_written_by_other {
                let place = match mount_path(self.container, name) {
                    Some(directory) => text!("mounts it at {}", directory),
                    None => "has no volumeMount for it".into(),
                };
                return Some(
                    Cause::new(text!("{} is in the volume {}, but the container {}", file, name, place))
                        .fix("Mount it where the application reads it."),
                );
            }
        }
        None
    }
}

fn mount_path<'a>(container: &'a ContainerSubject<'_>, volume: &str) -> Option<&'a str> {
    let mount = container.mounts().iter().find(|mount| mount["name"] == volume)?;
    Some(mount.str_field("mountPath"))
}

/// Whether a container's command has the path of this file in the volume.
fn command_names_file(container: &ContainerSubject<'_>, volume: &str, file: &str) -> bool {
    let Some(directory) = mount_path(container, volume) else { return false };
    container.command_line().join(" ").contains(&format!("{directory}/{file}"))
}

/// The kernel reports a script as not found if its interpreter is missing.
fn missing_interpreter(path: &str, script: &str) -> Option<Cause> {
    let interpreter = script.strip_prefix("#!")?.split('\n').next()?;
    if interpreter.ends_with('\r') {
        return Some(
            Cause::new(text!("{} has Windows line endings (CRLF), so its #! line names no program", path))
                .fix("Convert it to LF."),
        );
    }
    Some(
        Cause::new(text!("the image lacks {}, the interpreter of {}", interpreter, path))
            .guess()
            .fix("Use one that it has, such as /bin/sh."),
    )
}

/// A subPath that its ConfigMap lacks. The kubelet mounts an empty directory for it, and reports nothing.
pub fn misspelled_sub_path(container: &ContainerSubject<'_>) -> Option<Cause> {
    let pod = container.pod;
    container.mounts().iter().find_map(|mount| {
        let key = mount["subPath"].as_str()?;
        let [source] = sources::of_volume(container.volume_of(mount))[..] else { return None };
        let is_healthy_secret = source.kind == sources::SECRET && pod.is_ready();
        if !source.key.is_empty() || source.is_optional || is_healthy_secret {
            return None;
        }

        let missing = sources::unresolved(pod.snapshot, pod.namespace(), &sources::Source { key, ..source })?;
        let cause = Cause::new(text!(
            "its subPath {} is not in the volume, so {} is an empty directory",
            key,
            mount.str_field("mountPath")
        ));
        Some(cause.because(vec![missing]))
    })
}
