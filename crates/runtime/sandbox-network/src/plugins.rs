//! Runs a chain of CNI programs, as the [specification](https://www.cni.dev/docs/spec/) describes.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use host::process::{Command, LinuxRunner, Output, Runner};
use offload::PathExt;
use serde_json::{Map, Value};

use crate::attachment::{Attachment, POD_INTERFACE};
use crate::capabilities::{capability_values, pod_arguments};
use crate::config::ConfigList;
use crate::error::Error;

/// The kubelet's timeout for creating a sandbox.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(240);
const MAX_MESSAGE_CHARS: usize = 2000;
const VERSIONS_WITHOUT_RESULT_ON_DEL: [&str; 5] = ["", "0.1.0", "0.2.0", "0.3.0", "0.3.1"];

/// A configuration's plugins, ready to run for one sandbox.
pub(crate) struct Chain<'a> {
    config: &'a ConfigList,
    bin_dirs: &'a [PathBuf],
    /// The program of each plugin.
    programs: Vec<PathBuf>,
    sandbox: &'a str,
    /// `None` if it is gone, as after a reboot.
    netns: Option<&'a Path>,
    arguments: String,
    capabilities: Map<String, Value>,
}

impl<'a> Chain<'a> {
    /// Fails before anything runs if a plugin is missing, since the sandbox could not be torn down either.
    pub fn new(
        config: &'a ConfigList,
        bin_dirs: &'a [PathBuf],
        attachment: &Attachment<'a>,
    ) -> Result<Self, Error> {
        Ok(Self {
            config,
            bin_dirs,
            programs: config
                .plugins
                .iter()
                .map(|plugin| find_program(plugin, bin_dirs))
                .collect::<Result<_, _>>()?,
            sandbox: attachment.id,
            netns: if is_namespace(attachment.netns) { Some(attachment.netns) } else { None },
            arguments: pod_arguments(attachment)?,
            capabilities: capability_values(attachment)?,
        })
    }

    /// Runs `ADD` in order. Each plugin gets the result of the one before, and the first gets `previous`.
    pub async fn add(&self, mut previous: Option<Value>) -> Result<Value, Error> {
        for (position, plugin) in self.config.plugins.iter().enumerate() {
            let printed = self.run("ADD", position, previous.as_ref()).await?;
            let mut result: Map<String, Value> = serde_json::from_slice(&printed)
                .map_err(|error| Error::PluginResult(plugin.str_field("type").to_owned(), error))?;
            // Some plugins leave out the version, which the next one needs to read the result.
            if result.get("cniVersion").is_none_or(|version| version == "") {
                result.insert("cniVersion".to_owned(), self.config.cni_version.as_str().into());
            }
            previous = Some(Value::Object(result));
        }
        previous.ok_or(Error::NoAddress)
    }

    /// Runs `DEL` in reverse order. Each plugin gets the final result of `ADD`.
    pub async fn delete(&self, result: Option<&Value>) -> Result<(), Error> {
        let was_added = result.is_some();
        let omits_result = VERSIONS_WITHOUT_RESULT_ON_DEL.contains(&self.config.cni_version.as_str());
        let result = if omits_result { None } else { result };

        for position in (0..self.programs.len()).rev() {
            match self.run("DEL", position, result).await {
                Ok(_) => {}
                Err(Error::Plugin { message, .. }) if self.means_already_deleted(&message) => {}
                // What failed `ADD` usually fails `DEL` for ever. As on containerd, the sandbox can still be removed.
                Err(error) if !was_added => {
                    tracing::warn!(%error, sandbox = self.sandbox, "failed to undo an incomplete network setup");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// `DEL` should succeed if there is nothing to delete. These are the violations that containerd tolerates.
    fn means_already_deleted(&self, message: &str) -> bool {
        message.contains("not found")
            || (self.netns.is_none() && message.contains("no such file or directory"))
    }

    async fn run(
        &self,
        verb: &'static str,
        position: usize,
        previous: Option<&Value>,
    ) -> Result<Vec<u8>, Error> {
        let plugin = &self.config.plugins[position];
        let request = self.render_request(plugin, previous);
        let mut command = Command::new(&self.programs[position]).stdin(request).timeout(PLUGIN_TIMEOUT);

        let directories: Vec<&OsStr> = self.bin_dirs.iter().map(|directory| directory.as_os_str()).collect();
        for (name, value) in [
            ("CNI_PATH", directories.join(OsStr::new(":"))),
            ("CNI_COMMAND", verb.into()),
            ("CNI_CONTAINERID", self.sandbox.into()),
            ("CNI_NETNS", self.netns.unwrap_or(Path::new("")).into()),
            ("CNI_IFNAME", POD_INTERFACE.into()),
            ("CNI_ARGS", self.arguments.as_str().into()),
        ] {
            command.env.insert(name.into(), value);
        }

        let output = LinuxRunner.output(&command).await?;
        if output.success() {
            return Ok(output.stdout);
        }
        let plugin = plugin.str_field("type").to_owned();
        Err(Error::Plugin { plugin, command: verb, message: describe_failure(&output) })
    }

    fn render_request(&self, plugin: &Value, previous: Option<&Value>) -> String {
        let mut request = plugin.clone();
        request["name"] = self.config.name.as_str().into();
        request["cniVersion"] = self.config.cni_version.as_str().into();
        if let Some(previous) = previous {
            request["prevResult"] = previous.clone();
        }

        let mut runtime_config = self.capabilities.clone();
        runtime_config.retain(|capability, _| plugin["capabilities"][capability] == true);
        if !runtime_config.is_empty() {
            request["runtimeConfig"] = runtime_config.into();
        }
        request.to_string()
    }
}

fn find_program(plugin: &Value, bin_dirs: &[PathBuf]) -> Result<PathBuf, Error> {
    let name = plugin.str_field("type");
    let found = bin_dirs.iter().map(|directory| directory.join(name)).find(|path| path.is_regular_file());
    found.ok_or_else(|| Error::PluginMissing(name.to_owned(), bin_dirs.to_vec()))
}

/// All namespaces are on one file system. A mount point that lost its mount is on another.
fn is_namespace(path: &Path) -> bool {
    let device = |path: &Path| path.stat().ok().map(|metadata| metadata.dev());
    device(path) == device(Path::new("/proc/self/ns/net"))
}

fn describe_failure(output: &Output) -> String {
    let error: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let message = match [error.str_field("msg"), error.str_field("details")] {
        ["", _] => {
            let printed = [output.stdout.as_slice(), &output.stderr].concat();
            format!("exit status {}: {}", output.status, String::from_utf8_lossy(&printed).trim())
        }
        [message, ""] => message.to_owned(),
        [message, details] => format!("{message}; {details}"),
    };
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

/// The addresses of the pod's interface in a result of any version.
pub(crate) fn pod_addresses(result: &Value) -> Vec<IpAddr> {
    let is_on_pod_interface = |entry: &&Value| {
        entry["interface"]
            .as_u64()
            .is_none_or(|index| result["interfaces"][index as usize]["name"] == POD_INTERFACE)
    };

    let entries = result.array_field("ips").iter().filter(is_on_pod_interface);
    let before_0_3 = [result.str_at("/ip4/ip"), result.str_at("/ip6/ip")];
    let cidrs = entries.map(|entry| entry.str_field("address")).chain(before_0_3);
    cidrs.filter_map(host::network::parse_cidr).map(|cidr| cidr.addr()).collect()
}
