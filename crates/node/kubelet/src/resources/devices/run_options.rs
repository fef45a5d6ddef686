//! The container settings that allocated devices need.

use std::collections::BTreeMap;

use cri::messages::{CdiDevice, ContainerConfig, Device, Mount};

use super::messages::ContainerAllocateResponse;

/// Records the pod's allocations for a later kubelet. Unlike a sandbox's annotations, a container's cannot be set by
/// the pod's author.
pub(super) const DEVICES_ANNOTATION: &str = "skiff.dev/devices";

const CDI_ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

/// How much a container's device plugins depend on a runtime that supports CDI.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CdiUse {
    #[default]
    None,
    /// Plugins that serve old runtimes too describe their devices in both ways.
    BesideOtherSettings,
    /// A plugin has described its devices in no other way.
    Only,
}

impl CdiUse {
    fn of(response: &ContainerAllocateResponse) -> Self {
        let ContainerAllocateResponse { envs, mounts, devices, annotations, cdi_devices } = response;
        let has_others =
            !(envs.is_empty() && mounts.is_empty() && devices.is_empty() && annotations.is_empty());
        if cdi_devices.is_empty() && !annotations.keys().any(|key| key.starts_with(CDI_ANNOTATION_PREFIX)) {
            Self::None
        } else if has_others {
            Self::BesideOtherSettings
        } else {
            Self::Only
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct DeviceRunOptions {
    pub cdi_use: CdiUse,
    merged: ContainerAllocateResponse,
    checkpoint: Option<String>,
}

impl DeviceRunOptions {
    /// Merges the responses of several plugins. On conflict the first wins, as in upstream's `deviceRunContainerOptions`.
    pub fn new<'a>(
        responses: impl Iterator<Item = &'a ContainerAllocateResponse>,
        checkpoint: Option<String>,
    ) -> Self {
        let mut merged = ContainerAllocateResponse::default();
        let mut cdi_use = CdiUse::None;
        for response in responses {
            cdi_use = cdi_use.max(CdiUse::of(response));
            insert_missing(&mut merged.envs, &response.envs);
            insert_missing(&mut merged.annotations, &response.annotations);

            for mount in &response.mounts {
                if !merged.mounts.iter().any(|existing| existing.container_path == mount.container_path) {
                    merged.mounts.push(mount.clone());
                }
            }
            for device in &response.devices {
                if !merged.devices.iter().any(|existing| existing.container_path == device.container_path) {
                    merged.devices.push(device.clone());
                }
            }

            let mut additional = response.cdi_devices.clone();
            additional.retain(|device| !merged.cdi_devices.contains(device));
            merged.cdi_devices.extend(additional);
        }
        Self { cdi_use, merged, checkpoint }
    }

    /// Adds the plugins' variables to an environment. The pod's own take precedence.
    pub fn environment(&self, own: Vec<(String, String)>) -> Vec<(String, String)> {
        let mut environment = Vec::new();
        for (name, value) in &self.merged.envs {
            if !own.iter().any(|(existing, _)| existing == name) {
                environment.push((name.clone(), value.clone()));
            }
        }
        environment.extend(own);
        environment
    }

    /// Adds mounts, devices and annotations.
    pub fn add_to(self, config: &mut ContainerConfig) {
        let ContainerAllocateResponse { mounts, devices, annotations, cdi_devices, .. } = self.merged;
        let mounts = mounts.into_iter().map(|mount| Mount {
            container_path: mount.container_path,
            host_path: mount.host_path,
            readonly: mount.read_only,
            ..Mount::default()
        });
        // The pod's own volumes are mounted later, and so take precedence.
        config.mounts.splice(..0, mounts);

        config.devices.extend(devices.into_iter().map(|device| Device {
            container_path: device.container_path,
            host_path: device.host_path,
            permissions: device.permissions,
        }));
        config.cdi_devices.extend(cdi_devices.into_iter().map(|device| CdiDevice { name: device.name }));

        insert_missing(&mut config.annotations, &annotations);
        if let Some(checkpoint) = self.checkpoint {
            config.annotations.insert(DEVICES_ANNOTATION.to_owned(), checkpoint);
        }
    }
}

fn insert_missing(to: &mut BTreeMap<String, String>, additional: &BTreeMap<String, String>) {
    for (key, value) in additional {
        to.entry(key.clone()).or_insert_with(|| value.clone());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_plugin_that_gives_only_cdi_devices_makes_the_container_depend_on_cdi() {
        let classic = json!({"envs": {"A": "1"}});
        let both = json!({"envs": {"A": "1"}, "cdi_devices": [{"name": "example.com/gpu=1"}]});
        let annotated = json!({"annotations": {"cdi.k8s.io/a": "example.com/gpu=1"}});
        let only = json!({"cdi_devices": [{"name": "example.com/gpu=1"}]});

        for (responses, expected) in [
            (json!([classic]), CdiUse::None),
            (json!([both, classic]), CdiUse::BesideOtherSettings),
            (json!([annotated]), CdiUse::BesideOtherSettings),
            (json!([only, classic]), CdiUse::Only),
        ] {
            let responses: Vec<ContainerAllocateResponse> =
                serde_json::from_value(responses).expect("responses");
            assert_eq!(DeviceRunOptions::new(responses.iter(), None).cdi_use, expected);
        }
    }

    #[test]
    fn the_first_plugin_and_the_pod_spec_take_precedence() {
        let response = |value: serde_json::Value| -> ContainerAllocateResponse {
            serde_json::from_value(value).expect("a response")
        };
        let responses = [
            response(json!({
                "envs": {"A": "1", "B": "1"}, "annotations": {"a": "1", "known": "1"},
                "mounts": [{"container_path": "/lib/a", "host_path": "/a", "read_only": true}],
                "devices": [{"container_path": "/dev/a", "host_path": "/dev/x", "permissions": "rw"}],
                "cdi_devices": [{"name": "example.com/gpu=1"}],
            })),
            response(json!({
                "envs": {"A": "2", "C": "2"},
                "mounts": [{"container_path": "/lib/a", "host_path": "/b", "read_only": false}],
                "devices": [
                    {"container_path": "/dev/a", "host_path": "/dev/y", "permissions": "r"},
                    {"container_path": "/dev/b", "host_path": "/dev/y", "permissions": "r"},
                ],
                "cdi_devices": [{"name": "example.com/gpu=1"}, {"name": "example.com/gpu=2"}],
            })),
        ];
        let run_options = DeviceRunOptions::new(responses.iter(), Some("{}".to_owned()));
        let pairs = |text: &str| -> Vec<(String, String)> {
            let pair = |word: &str| word.split_once('=').map(|(a, b)| (a.to_owned(), b.to_owned()));
            text.split(' ').filter_map(pair).collect()
        };
        assert_eq!(run_options.environment(pairs("B=own D=own")), pairs("A=1 C=2 B=own D=own"));
        let own = Mount { container_path: "/own".to_owned(), ..Mount::default() };
        let mut config = ContainerConfig { mounts: vec![own], ..ContainerConfig::default() };
        config.annotations.insert("known".to_owned(), "own".to_owned());
        run_options.add_to(&mut config);
        let mounts: Vec<_> = config.mounts.iter().map(|mount| mount.host_path.as_str()).collect();
        assert_eq!(mounts, ["/a", ""]);
        assert!(config.mounts[0].readonly);
        let devices: Vec<_> = config.devices.iter().map(|device| device.host_path.as_str()).collect();
        assert_eq!(devices, ["/dev/x", "/dev/y"]);
        let names: Vec<_> = config.cdi_devices.iter().map(|device| device.name.as_str()).collect();
        assert_eq!(names, ["example.com/gpu=1", "example.com/gpu=2"]);
        let annotations: Vec<_> = config.annotations.into_iter().collect();
        assert_eq!(annotations, pairs("a=1 known=own skiff.dev/devices={}"));
    }
}
