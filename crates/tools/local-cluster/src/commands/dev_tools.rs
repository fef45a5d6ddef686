//! What Tilt and Skaffold need for a local cluster.
//!
//! Both know a local cluster only by its name in the kubeconfig. With one of kind's names they would run `kind load`.

use std::path::Path;

use api_machinery::shell::quote;

use crate::layout::{Description, Layout};

/// One line for each tool that is installed, or that the working directory has a file for.
pub fn advice(layout: &Layout, description: &Description, context: &str) -> Vec<String> {
    let is_used = |program: &str, file: &str| {
        host::system::access::find_program(program).is_some() || Path::new(file).exists()
    };

    let mut lines = Vec::new();
    if is_used("tilt", "Tiltfile") {
        lines.push(format!("for Tilt, add to the Tiltfile: allow_k8s_contexts('{context}')"));
    }
    if is_used("skaffold", "skaffold.yaml") {
        lines.push(format!(
            "for Skaffold, run: skaffold config set --kube-context {} local-cluster true",
            quote(context)
        ));
    }

    if !lines.is_empty() && description.registry_port.is_none() {
        lines.push(format!(
            "images reach the nodes through a registry; run: skiff cluster update {} --registry 5000",
            layout.name
        ));
    }
    lines
}
