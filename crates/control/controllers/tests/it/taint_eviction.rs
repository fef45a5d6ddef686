//! The taint eviction controller on its own.

use controllers::{Config, Selection};
use serde_json::{Value, json};

use crate::api::Api;
use crate::machines::Controllers;

#[tokio::test(start_paused = true)]
async fn it_runs_without_the_node_lifecycle_controller_and_marks_terminating_pods_too() {
    let api = Api::new(1);
    let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}});
    api.state().put(&("nodes".to_owned(), String::new(), "n".to_owned()), node);
    for metadata in [
        json!({"name": "running"}),
        json!({"name": "terminating", "deletionTimestamp": "2026-03-01T12:00:00Z"}),
    ] {
        api.state().make("pods", json!({"metadata": metadata, "spec": {"nodeName": "n"}}));
    }
    let selection = Selection::new(&["taint-eviction-controller".to_owned()]).expect("a known controller");
    let controllers = Controllers::start_some(&api, |context, _| {
        let config = Config { controllers: selection, ..Config::default() };
        context.tasks.spawn(controllers::run(context.clone(), config));
    });
    let is_evicted = |pod: &Value| {
        let condition = &pod["status"]["conditions"][0];
        pod["metadata"]["deletionTimestamp"].is_string()
            && condition["reason"] == "DeletionByTaintManager"
            && condition["observedGeneration"] == 1
    };
    api.until("both pods are evicted", |state| state.of("pods").all(is_evicted)).await;
    controllers.stop().await;
}
