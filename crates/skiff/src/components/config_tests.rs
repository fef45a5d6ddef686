//! Checks that the configuration structs agree with the field table.

use field_support::table::{CONFIG, Support};
use serde_json::{Value, json};

use super::config_file::{ConfigFile, KubeProxyConfiguration, KubeSchedulerConfiguration};
use super::kubelet_config::KubeletConfiguration;

/// One document for each honoured field below a type, with a value that fits no field.
fn ill_typed_documents(type_name: &str) -> Vec<Value> {
    let mut documents = Vec::new();
    for (&name, field) in &CONFIG.types[type_name] {
        match field.child {
            _ if field.support != Support::Honoured || ["apiVersion", "kind"].contains(&name) => {}
            Some(child) if CONFIG.types.contains_key(child) => {
                documents.extend(ill_typed_documents(child).into_iter().map(|inner| json!({name: inner})));
            }
            _ => documents.push(json!({name: [[[1]]]})),
        }
    }
    documents
}

/// Serde skips a field that the struct lacks, whatever its value.
fn assert_decodes_honoured_fields<T: ConfigFile>() {
    assert!(serde_json::from_value::<T>(json!({"unknown": [[[1]]]})).is_ok());
    for document in ill_typed_documents(T::IS.1) {
        assert!(serde_json::from_value::<T>(document.clone()).is_err(), "{} ignores {document}", T::IS.1);
    }
}

#[test]
fn every_field_classed_as_honoured_is_decoded() {
    assert_decodes_honoured_fields::<KubeletConfiguration>();
    assert_decodes_honoured_fields::<KubeProxyConfiguration>();
    assert_decodes_honoured_fields::<KubeSchedulerConfiguration>();
}

#[test]
fn false_and_zero_reach_the_kubelet() {
    let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nenableServer: false\n\
                enableDebuggingHandlers: false\nenableSystemLogHandler: false\ncpuCFSQuota: false\n\
                resolvConf: ''\nmaxPods: 0\ncontainerRuntimeEndpoint: ''";
    let mut config = kubelet::Config::new("n", "/d");
    KubeletConfiguration::parse(text).expect("valid").apply_inside(&mut config).expect("applied");
    let enabled = config.endpoints;
    assert_eq!([enabled.server, enabled.debugging, enabled.system_logs, config.cpu_cfs_quota], [false; 4]);
    assert_eq!((config.resolv_conf.to_str(), config.max_pods), (Some(""), 110));
}

#[test]
fn kubeadm_defaults_are_accepted_without_warnings() {
    let (kubelet, proxy) = include_str!("kubeadm_defaults.yaml").split_once("---\n").expect("two documents");
    let file = KubeletConfiguration::parse(kubelet).expect("valid");
    file.apply(&mut kubelet::Config::new("n", "/d")).expect("applied");
    KubeProxyConfiguration::parse(proxy).expect("valid");
    for (kind, text) in [("KubeletConfiguration", kubelet), ("KubeProxyConfiguration", proxy)] {
        let document: Value = api_machinery::decode::yaml::from_str(text).expect("YAML");
        assert_eq!(field_support::config::check(kind, &document), Ok(Vec::new()));
    }
}
