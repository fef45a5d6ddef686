//! Checks that the configuration structs agree with the field table.

use api_client::options::ConfigFile;
use field_support::table::{CONFIG, Support};
use kube_proxy::options::KubeProxyConfiguration;
use kubelet::options::KubeletConfiguration;
use scheduler::options::KubeSchedulerConfiguration;
use serde_json::{Value, json};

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
    for document in ill_typed_documents(T::TYPE_META.1) {
        assert!(
            serde_json::from_value::<T>(document.clone()).is_err(),
            "{} ignores {document}",
            T::TYPE_META.1
        );
    }
}

#[test]
fn every_field_classed_as_honoured_is_decoded() {
    assert_decodes_honoured_fields::<KubeletConfiguration>();
    assert_decodes_honoured_fields::<KubeProxyConfiguration>();
    assert_decodes_honoured_fields::<KubeSchedulerConfiguration>();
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

#[test]
fn the_file_that_upstreams_scheduler_writes_is_accepted() {
    let file = KubeSchedulerConfiguration::parse(include_str!("scheduler_defaults.yaml")).expect("valid");
    file.settings().expect("applied");
}
