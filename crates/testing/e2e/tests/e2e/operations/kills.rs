//! Skiff's processes and the container runtime are killed at random while Deployments are scaled and updated and pods are deleted.
//! The cluster must converge, and deleting the workload must restore the machine's state.
//!
//! `SKIFF_SEED` replays the choices of a run, though not its timing.

#![expect(clippy::disallowed_methods, reason = "what is killed at random has lived for a random time")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api_machinery::entropy::Entropy;

use crate::harness::machine::{Cluster, Form, times, until};
use crate::harness::runtime::{Runtime, TASKS};

/// The duration in seconds; a soak runs longer.
const DURATION: (usize, usize) = (25, 600);

/// Pods that use every kind of node resource: memory, mounts, a host port, a cgroup with limits, an address, rules.
const APPLICATION: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: unlucky}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: page, namespace: unlucky}
data: {index.html: hello}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: unlucky}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      initContainers: [{name: first, image: "skiff.local/busybox:1.35", command: ["true"]}]
      containers:
        - name: web
          image: skiff.local/busybox:1.35
          command: [httpd, -f, -p, "8080", -h, /page]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {cpu: 500m, memory: 32Mi}}
          volumeMounts:
            - {name: page, mountPath: /page}
            - {name: memory, mountPath: /memory}
            - {name: memory, mountPath: /part, subPath: below/here}
      volumes:
        - {name: page, configMap: {name: page}}
        - {name: memory, emptyDir: {medium: Memory}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: port, namespace: unlucky}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: port}}
  template:
    metadata: {labels: {app: port}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff.local/busybox:1.35
          command: [httpd, -f, -p, "8080"]
          ports: [{containerPort: 8080, hostPort: 8099}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: unlucky}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
"#;

/// The node resources that pods hold, by kind.
fn traces(cluster: &Cluster) -> BTreeMap<&'static str, String> {
    let agent = cluster.data().join("agent");
    let agent = agent.display();
    let containers = match cluster.runtime() {
        Runtime::Builtin => {
            format!("find {agent}/runtime/containers {agent}/runtime/sandboxes -mindepth 1 -maxdepth 1")
        }
        _ => {
            format!("ctr --address {agent}/containerd/containerd.sock --namespace k8s.io containers list -q")
        }
    };
    let lines = [
        ("containers and sandboxes", containers),
        ("tasks", TASKS.to_owned()),
        ("shims and monitors", format!("pgrep --full '[/]containerd-shim|^{agent}/runtime/' || true")),
        ("mounts", "awk '{ print $5 }' /proc/self/mountinfo | sort".to_owned()),
        (
            "network namespaces",
            format!(
                "echo /run/netns/* {agent}/runtime/sandboxes/*/net* {agent}/containerd/state/io.containerd.grpc.v1.cri/netns/*"
            ),
        ),
        ("links", "ip -brief link | awk '{ print $1 }'".to_owned()),
        ("cgroups", format!("{} | sort", cluster.find_cgroups("/*"))),
        // Sorted, because a table that is loaded again moves to the end of the ruleset. A restarted runtime listens
        // on another port.
        (
            "packet rules",
            "nft list tables | grep -v skiff-listeners | sort | xargs -L 1 nft --stateless list".to_owned(),
        ),
        ("addresses", format!("ls {agent}/cni/addresses/skiff")),
        ("pod directories", format!("ls {agent}/pods /var/log/pods /var/log/containers")),
    ];
    lines.into_iter().map(|(kind, line)| (kind, cluster.inside(&line))).collect()
}

/// Deletes the application, and waits until the machine is as it was.
fn remove(cluster: &Cluster, before: Option<&BTreeMap<&'static str, String>>) {
    cluster.kubectl("delete namespace unlucky --timeout=120s");
    let Some(before) = before else {
        until(30, "no container is left", || traces(cluster)["containers and sandboxes"].is_empty());
        return;
    };
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        let now = traces(cluster);
        let differs = |(kind, found): &(&&str, &String)| before.get(**kind) != Some(*found);
        let Some((kind, found)) = now.iter().find(differs) else { return };
        let running = || cluster.inside("ps -e -o pid,ppid,etimes,args");
        assert!(
            Instant::now() < end,
            "{kind} are left:\n{found}\nand were:\n{}\nThere run:\n{}",
            before[kind],
            running()
        );
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Makes a random change as a user would. The API server may be down.
fn disturb(cluster: &Cluster, entropy: &Entropy) -> Result<String, String> {
    let number = entropy.below(6);
    let line = match entropy.below(5) {
        0 => format!("scale deployment/web --replicas={number}"),
        1 => format!("set env deployment/web --containers=web NUMBER={}", entropy.below(1000)),
        2 => format!("set env deployment/port NUMBER={}", entropy.below(1000)),
        way => {
            let names = cluster.try_kubectl("get pods -n unlucky -o name --request-timeout=2s")?;
            let count = u64::try_from(names.lines().count()).expect("a few");
            let index = usize::try_from(entropy.below(count)).expect("a few");
            let Some(name) = names.lines().nth(index) else { return Ok("there is no pod".to_owned()) };
            let force = if way == 3 { "--force --grace-period=0" } else { "" };
            format!("delete {name} --wait=false {force}")
        }
    };
    cluster.try_kubectl(&format!("{line} -n unlucky --request-timeout=2s"))
}

/// Kills the server, the agent or both, and sometimes the container runtime.
fn kill(cluster: &Cluster, entropy: &Entropy) {
    let choice = entropy.below(3);
    if entropy.below(3) == 0
        && let Ok(daemon) = cluster.process(cluster.runtime().daemon())
    {
        cluster.kill_process(&daemon);
    }
    if choice != 0 {
        // It may still be dead from the last round: restarts back off.
        if let Ok(agent) = cluster.process("skiff agent") {
            cluster.kill_process(&agent);
        }
    }
    if choice != 1 {
        let server = cluster.process("skiff server").expect("a server");
        cluster.kill_process(&server);
        cluster.wait_for_end(&server);
        std::thread::sleep(Duration::from_millis(entropy.below(1000)));
        cluster.start_skiff("server.log", &cluster.server_arguments());
        until(60, "it runs", || cluster.process("skiff server").is_ok());
    }
}

#[test]
fn random_kills_converge_and_leak_nothing() {
    kill_at_random("kills", Runtime::Builtin);
}

#[test]
fn random_kills_converge_and_leak_nothing_on_containerd() {
    kill_at_random("ctr-kills", Runtime::Containerd);
}

fn kill_at_random(name: &str, runtime: Runtime) {
    let cluster = Cluster::machine(name, Form::Server).with_runtime(runtime);
    cluster.begin();
    let seed = std::env::var("SKIFF_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed: u64 = seed.unwrap_or_else(|| Entropy::from_os().below(1_000_000));
    eprintln!("SKIFF_SEED={seed}");
    let entropy = Entropy::seeded(seed);
    // What the first pods create for all later ones, such as the bridge, is not a leak.
    cluster.apply(APPLICATION);
    cluster.kubectl("rollout status deployment -n unlucky --timeout=60s");
    let held = traces(&cluster);
    remove(&cluster, None);
    let before = traces(&cluster);
    for (kind, found) in &held {
        assert_ne!(Some(found), before.get(kind), "pods hold {kind}, and this test does not see it");
    }

    cluster.apply(APPLICATION);
    let duration = times(DURATION.0, DURATION.1);
    let end = Instant::now() + Duration::from_secs(duration.try_into().expect("seconds"));
    let mut kills = 0;
    let mut done = 0;
    let mut refused = 0;
    while Instant::now() < end {
        for _ in 0..=entropy.below(3) {
            match disturb(&cluster, &entropy) {
                Ok(_) => done += 1,
                Err(_) => refused += 1,
            }
        }
        std::thread::sleep(Duration::from_millis(entropy.below(1000)));
        kill(&cluster, &entropy);
        kills += 1;
    }
    eprintln!("{kills} times killed; {done} changes were accepted, {refused} refused");
    assert!(kills * 10 > duration && done * 10 > duration, "too little happened");

    cluster.wait_for_server();
    cluster.kubectl("scale deployment/web -n unlucky --replicas=4");
    converges(&cluster);
    remove(&cluster, Some(&before));
}

/// Exactly the desired pods exist, and they respond.
fn converges(cluster: &Cluster) {
    cluster.kubectl("rollout status deployment -n unlucky --timeout=90s");
    let running = "get pods -n unlucky --no-headers";
    until(60, "five pods run and no others", || {
        let pods = cluster.kubectl(running);
        pods.lines().count() == 5
            && pods.lines().all(|pod| pod.contains(" 1/1 ") && pod.contains(" Running "))
    });
    let address = cluster.kubectl("get service web -n unlucky -o jsonpath='{.spec.clusterIP}'");
    until(60, "the Service responds", || {
        cluster
            .try_inside(&format!("curl -s --max-time 1 http://{address}/"))
            .is_ok_and(|page| page == "hello")
    });
    // Orphaned containers would appear in addition to these. The kubelet looks for containerd's leaks every 30 s.
    until(60, "no other container runs", || {
        traces(cluster)["tasks"].lines().count() == cluster.runtime().tasks_of(5)
    });
}
