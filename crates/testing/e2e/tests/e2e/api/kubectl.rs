//! kubectl as people use it, in an old and in the current version: `kubectl.txt` has the commands and what they must print.

use crate::harness::machine::{Cluster, Form, or_in_full};

const TOUR: &str = include_str!("kubectl.txt");

#[test]
fn every_command_works() {
    let cluster = Cluster::start("kubectl", Form::Server);
    for program in or_in_full(vec!["kubectl"], vec!["kubectl", "kubectl-1.32"]) {
        let namespace = program.replace('.', "-");
        cluster.kubectl(&format!("create namespace {namespace}"));
        let steps = steps(TOUR);
        assert!(steps.len() > 50, "the tour is read");
        for step in steps {
            let line = format!(
                "exec 2>&1; export GOGC=800 NAMESPACE={namespace} KUBE_EDITOR=\"sed -i 's/a: .*/a: edited/'\"; out/bin/{program} --kubeconfig {} \
                 --namespace {namespace} {}",
                cluster.kubeconfig().display(),
                step.command
            );
            let reported = match (cluster.try_inside(&line), step.fails) {
                (Ok(reported), false) | (Err(reported), true) => reported,
                (Ok(reported) | Err(reported), _) => panic!("{program} {}: {reported}", step.command),
            };
            for wanted in &step.prints {
                assert!(
                    reported.contains(wanted),
                    "{program} {}: {wanted:?} is not in\n{reported}",
                    step.command
                );
            }
        }
        let why = format!(
            "{} why --kubeconfig {}",
            crate::harness::machine::binary().display(),
            cluster.kubeconfig().display()
        );
        let reported = cluster.inside(&format!("{why} -n {namespace} pod/lost"));
        assert!(reported.contains("is not scheduled."), "{reported}");
        cluster.kubectl(&format!("delete namespace {namespace} --timeout=60s"));
    }
}

struct Step {
    command: String,
    fails: bool,
    prints: Vec<&'static str>,
}

fn steps(tour: &'static str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in tour.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let command = line.strip_prefix("$ ").or(line.strip_prefix("! "));
        match (command, steps.last_mut()) {
            (Some(command), _) => {
                steps.push(Step {
                    command: command.to_owned(),
                    fails: line.starts_with('!'),
                    prints: Vec::new(),
                });
            }
            (None, Some(step)) => match line.strip_prefix("  ").filter(|_| step.prints.is_empty()) {
                Some(more) => step.command.push_str(&format!("\n{more}")),
                None => step.prints.push(line),
            },
            (None, None) => panic!("{line}: no command yet"),
        }
    }
    steps
}
