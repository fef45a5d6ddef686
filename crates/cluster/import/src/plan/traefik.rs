//! Renders the packaged Traefik as the first server will, with the old cluster's HelmChartConfig.

use addons::TraefikPreview;
use anyhow::Result;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::copy::Objects;

pub fn preview(objects: &Objects) -> TraefikPreview {
    let rendered =
        values_files(objects).and_then(|files| addons::preview_traefik(&files, &gateway_resources(objects)));
    rendered.unwrap_or_else(|error| TraefikPreview {
        objects: Vec::new(),
        problems: vec![format!("its values cannot be read, so Traefik would not be installed: {error:#}")],
    })
}

/// In rising precedence.
fn values_files(objects: &Objects) -> Result<Vec<Vec<u8>>> {
    let config = objects.get("helmchartconfigs.helm.cattle.io", "kube-system", "traefik").unwrap_or_default();
    let spec = &config["spec"];
    let mut files = vec![spec.str_field("valuesContent").into(), spec["values"].to_string().into()];

    for reference in spec.array_field("valuesSecrets") {
        let secret = objects.get("secrets", "kube-system", reference.str_field("name")).unwrap_or_default();
        for key in reference.array_field("keys") {
            files.push(STANDARD.decode(secret["data"].str_field(key.str_or_empty()))?);
        }
    }
    Ok(files)
}

fn gateway_resources(objects: &Objects) -> Vec<String> {
    let mut served = Vec::new();
    for crd in objects.list("customresourcedefinitions.apiextensions.k8s.io") {
        if crd["spec"]["group"] == "gateway.networking.k8s.io" && serves_v1(&crd) {
            served.push(crd.str_at("/spec/names/plural").to_owned());
        }
    }
    served
}

fn serves_v1(crd: &Value) -> bool {
    crd.array_at("/spec/versions").iter().any(|version| version["name"] == "v1" && version["served"] == true)
}
