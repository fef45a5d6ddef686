"""Generates a pod, the objects that it needs, and the faults that it runs into."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

from control_loops.kinds import Json

from . import http_handlers
from .csi_driver import DRIVERS, STAGING_DRIVER
from .images import NAMED_USER_IMAGE, NUMERIC_USER_IMAGE, REGISTRY, ROOT_IMAGE
from .node import BASE_DIRECTORY, NODE_PLACEHOLDER
from .record import Fault

Item = TypeVar("Item")

NODE_DIRECTORY = f"{BASE_DIRECTORY}/{NODE_PLACEHOLDER}"
#: A grace period that no container uses up. Only with a shorter one may a container ignore its stop signal.
LONG_GRACE_SECONDS = 30

ENV_VARIABLES: list[Json] = [
    {"name": "PLAIN", "value": "text with spaces"},
    {"name": "PLAIN", "value": "again $(PLAIN)"},
    {"name": "EMPTY"},
    {"name": "EXPANDED", "value": "$(PLAIN) $(COLOUR) $$(PLAIN) $(UNSET) $(MY_WEB_SERVICE_PORT) $$ $( $"},
    {"name": "COLOUR", "value": "green"},
    {"name": "KUBERNETES_SERVICE_PORT", "value": "1"},
    {"name": "odd name.1", "value": "ünï"},
    *(
        {"name": f"FIELD_{index}", "valueFrom": {"fieldRef": {"fieldPath": path}}}
        for index, path in enumerate([
            "metadata.name", "metadata.uid", "metadata.labels['app']", "metadata.annotations['missing']", "spec.nodeName",
            "spec.serviceAccountName", "status.hostIP", "status.hostIPs", "status.podIP", "status.podIPs",
        ])
    ),
    *(
        {"name": f"RESOURCE_{index}", "valueFrom": {"resourceFieldRef": {"resource": resource, "divisor": divisor}}}
        for index, (resource, divisor) in enumerate([
            ("limits.cpu", "1"), ("limits.cpu", "1m"), ("requests.cpu", "1m"), ("limits.memory", "1Mi"),
            ("requests.memory", "1k"), ("requests.ephemeral-storage", "1"),
        ])
    ),
    {"name": "SETTING", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "a.b-c"}}},
    {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "passwords", "key": "word"}}},
    {"name": "COLOUR", "valueFrom": {"secretKeyRef": {"name": "passwords", "key": "missing", "optional": True}}},
    {"name": "OPTIONAL", "valueFrom": {"configMapKeyRef": {"name": "missing", "key": "key", "optional": True}}},
]
ENV_SOURCES: list[Json] = [
    {"configMapRef": {"name": "settings"}},
    {"configMapRef": {"name": "settings"}, "prefix": "APP_"},
    {"secretRef": {"name": "passwords"}},
    {"secretRef": {"name": "missing", "optional": True}},
]
DOWNWARD_ITEMS: list[Json] = [
    {"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}},
    {"path": "deep/name", "fieldRef": {"fieldPath": "metadata.name"}, "mode": 0o600},
    {"path": "cpu", "resourceFieldRef": {"containerName": "main", "resource": "limits.cpu", "divisor": "1m"}},
]
#: Each volume source, with the subPaths that are tried in it.
VOLUMES: list[tuple[Json, list[str]]] = [
    ({"emptyDir": {}}, ["new", "new/deeper"]),
    ({"emptyDir": {"medium": "Memory", "sizeLimit": "8Mi"}}, ["new"]),
    ({"configMap": {"name": "settings"}}, ["COLOUR"]),
    ({"configMap": {"name": "settings", "items": [{"key": "COLOUR", "path": "a/b", "mode": 0o400}]}}, ["a", "a/b"]),
    ({"configMap": {"name": "missing", "optional": True}}, []),
    ({"secret": {"secretName": "passwords", "defaultMode": 0o440}}, ["word"]),
    ({"downwardAPI": {"items": DOWNWARD_ITEMS}}, ["deep"]),
    ({"projected": {"sources": [{"secret": {"name": "passwords"}}, {"serviceAccountToken": {"path": "token"}}]}}, ["word"]),
    ({"hostPath": {"path": f"{NODE_DIRECTORY}/resolv.conf", "type": "File"}}, []),
]
#: Changes to a container that keep it from ever starting.
CONTAINER_MISTAKES: list[Json] = [
    {"image": "Not Valid"},
    {"image": "images.test/absent:1", "imagePullPolicy": "Never"},
    {"securityContext": {"runAsNonRoot": True, "runAsUser": 0}},
    {"securityContext": {"runAsNonRoot": True}, "image": ROOT_IMAGE},
    {"securityContext": {"runAsNonRoot": True}, "image": NAMED_USER_IMAGE},
    {"envFrom": [{"secretRef": {"name": "missing"}}]},
    {"env": [{"name": "KEY", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "missing"}}}]},
]


@dataclass
class GeneratedPod:
    manifest: Json
    #: The containers that run until they are told to exit.
    listening: list[str] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    #: A PersistentVolume and its PVC.
    storage: tuple[Json, Json] | None = None


def listening_command(container: str, on_stop_signal: str) -> list[str]:
    """Runs the lines that arrive in the container's FIFO. The timeout bounds the delay of a signal that comes just before a read."""
    # A timeout in the middle of a line would lose its beginning, so only the first character is read with one.
    run_line = 'read -t 1 -n 1 first <&3 && IFS= read rest <&3 && eval "$first$rest"'
    script = f"trap '{on_stop_signal}' TERM; exec 3<>/control/{container}; while :; do {run_line}; done"
    return ["/bin/busybox", "sh", "-c", script]


class PodGenerator:
    def __init__(self, seed: int, name: str) -> None:
        self._random = Random(f"pod {seed}")
        self._seed = seed
        self._name = name
        self._spec: Json = {
            "nodeName": NODE_PLACEHOLDER,
            "restartPolicy": self._random.choice(["Always", "Always", "OnFailure", "Never"]),
            "terminationGracePeriodSeconds": self._random.choice([0, 1, 2, LONG_GRACE_SECONDS, LONG_GRACE_SECONDS, 60]),
            "automountServiceAccountToken": self._chance(0.1),
            "volumes": [{"name": "control", "hostPath": {"path": f"{NODE_DIRECTORY}/control/{name}"}}],
            "containers": [],
            "initContainers": [],
        }
        metadata = {"name": name, "labels": {"app": "web", "a.test/tier": ""}, "annotations": {"note": 'say "hi"'}}
        self._pod = GeneratedPod({"metadata": metadata, "spec": self._spec})

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _some(self, items: Sequence[Item], most: int) -> list[Item]:
        return self._random.sample(items, self._random.randint(1, most))

    def _some_fields(self, probability: float, choices: dict[str, list[Json]]) -> Json:
        return {name: self._random.choice(values) for name, values in choices.items() if self._chance(probability)}

    def generate(self) -> GeneratedPod:
        self._add_namespaces_and_dns()
        # Each container costs CPU time, so most pods have few.
        init_kinds = self._random.choices(["init", "sidecar"], k=self._random.choices([0, 1, 2, 3], [64, 22, 10, 4])[0])
        for index, kind in enumerate(init_kinds):
            self._spec["initContainers"].append(self._container(f"{kind}{index}", kind))
        for name in ["main", "extra"][: 2 if self._chance(0.22) else 1]:
            self._spec["containers"].append(self._container(name, "regular"))
        containers = [*self._spec["initContainers"], *self._spec["containers"]]
        if len(self._spec["containers"]) > 1:
            # That failure would race with the start of the other container.
            self._pod.faults = [fault for fault in self._pod.faults if fault != Fault("startup", "main", attempt=0)]
        self._add_resources(containers)
        self._add_pod_security_context()
        self._add_volumes(containers)
        if self._chance(0.3):
            self._add_obstacle(self._random.choice(containers))
        return self._pod

    def _container(self, name: str, kind: str) -> Json:
        container: Json = {
            "name": name,
            "image": self._random.choice([ROOT_IMAGE, ROOT_IMAGE, NUMERIC_USER_IMAGE, NAMED_USER_IMAGE]),
            "volumeMounts": [{"name": "control", "mountPath": "/control"}],
            **self._some_fields(0.15, {
                "args": [["$(PLAIN)", "$$(PLAIN)", "$(UNSET)", "$(KUBERNETES_SERVICE_HOST)", ""]],
                "workingDir": ["/etc"],
                "stdin": [True],
                "stdinOnce": [True],
                "terminationMessagePath": ["/etc/last-words"],
                "terminationMessagePolicy": ["FallbackToLogsOnError"],
            }),
        }
        self._add_command(container, kind)
        if self._chance(0.4):
            container["env"] = self._some(ENV_VARIABLES, 8)
        if self._chance(0.2):
            container["envFrom"] = self._some(ENV_SOURCES, 3)
        if self._chance(0.3):
            container["securityContext"] = self._security_context()
        if self._chance(0.12):
            self._use_registry(container)
        # The stock kubelet does not map the host ports of init containers and sidecars.
        if kind == "regular" and self._chance(0.2):
            container["ports"] = self._ports()
        if kind == "sidecar":
            container["restartPolicy"] = "Always"
        elif name in self._pod.listening and self._chance(0.08):
            container["restartPolicy"] = self._random.choice(["Never", "OnFailure"])
            if self._chance(0.5):
                container["restartPolicyRules"] = [{"action": "Restart", "exitCodes": {"operator": "In", "values": [3]}}]
        if kind != "init" and name in self._pod.listening:
            self._add_probes_and_hooks(container)
        return container

    def _add_command(self, container: Json, kind: str) -> None:
        never_restarts = self._spec["restartPolicy"] == "Never" and kind != "sidecar"
        if kind == "init" and self._chance(0.5):
            container["command"] = ["/bin/busybox", "true"]
        elif never_restarts and self._chance(0.06):
            container["command"] = ["/no/such/program"]
        else:
            may_ignore = self._spec["terminationGracePeriodSeconds"] < LONG_GRACE_SECONDS
            on_stop_signal = "" if may_ignore and self._chance(0.4) else self._random.choice(["exit 0", "exit 143"])
            container["command"] = listening_command(container["name"], on_stop_signal)
            self._pod.listening.append(container["name"])

    def _use_registry(self, container: Json) -> None:
        container["image"] = f"{REGISTRY}/{self._name}/{container['name']}{self._random.choice(['', ':1', ':latest'])}"
        container.update(self._some_fields(0.4, {"imagePullPolicy": ["Always", "IfNotPresent"]}))
        self._spec.update(self._some_fields(0.4, {"imagePullSecrets": [[{"name": "missing"}, {"name": "registry"}]]}))

    def _ports(self) -> list[Json]:
        """Each container of the pods that run at once has its own host port."""
        index = len(self._spec["initContainers"]) + len(self._spec["containers"])
        host_port = 10000 + self._seed % 5000 * 5 + index
        return self._some([
            {"containerPort": 40000 + host_port % 20000, "name": f"web{index}"},
            {"containerPort": host_port, "hostPort": host_port},
            {"containerPort": host_port, "hostPort": host_port, "protocol": "UDP", "hostIP": "127.0.0.1"},
        ], 3)

    def _security_context(self) -> Json:
        context = self._some_fields(0.3, {
            "runAsUser": [0, 1001],
            "runAsGroup": [0, 2001],
            "readOnlyRootFilesystem": [True, False],
            "capabilities": [{"add": ["NET_ADMIN"]}, {"drop": ["ALL"], "add": ["CHOWN"]}],
            "seccompProfile": [{"type": "RuntimeDefault"}, {"type": "Unconfined"}],
            "procMount": ["Default"],
        })
        if context.get("runAsUser"):
            context["runAsNonRoot"] = True
        context.update(self._random.choice([{}, {}, {"allowPrivilegeEscalation": False}, {"privileged": True}]))
        return context

    def _handler(self, container: str, purpose: str) -> Json:
        if self._chance(0.7):
            return {"exec": {"command": [purpose, "$(PLAIN)"]}}
        path = f"/{NODE_PLACEHOLDER}/{self._name}/{container}/{purpose}"
        headers = self._some_fields(0.3, {"httpHeaders": [[{"name": "X-Test", "value": "1"}]]})
        # The stock kubelet finds no address for the hook of a pod on the host's network.
        host = {"host": "127.0.0.1"} if "hostNetwork" in self._spec else {}
        return {"httpGet": {"path": path, "port": http_handlers.PORT, **host, **headers}}

    def _add_probes_and_hooks(self, container: Json) -> None:
        name = container["name"]
        for probe in ("startup", "liveness", "readiness"):
            if not self._chance(0.13):
                continue
            container[f"{probe}Probe"] = {**self._handler(name, probe), "periodSeconds": 1, "timeoutSeconds": 60}
            container[f"{probe}Probe"]["failureThreshold"] = 1
            # When the last container fails for good, the stock kubelet stops the whole pod, with the pod's grace period.
            if probe != "readiness" and container.get("restartPolicy", self._spec["restartPolicy"]) != "Never":
                container[f"{probe}Probe"].update(self._some_fields(0.3, {"terminationGracePeriodSeconds": [1]}))
            if probe == "startup" and self._chance(0.3):
                self._pod.faults.append(Fault(probe, name, attempt=0))
        for hook in ("postStart", "preStop"):
            if not self._chance(0.17):
                continue
            may_sleep = self._spec["terminationGracePeriodSeconds"] > 0
            handler = {"sleep": {"seconds": 1}} if may_sleep and self._chance(0.15) else self._handler(name, hook)
            container.setdefault("lifecycle", {})[hook] = handler
            if "sleep" not in handler and self._chance(0.3):
                self._pod.faults.append(Fault(hook, name, attempt=0))
            elif "exec" in handler and hook == "preStop" and self._spec["terminationGracePeriodSeconds"] == 2:
                self._pod.faults.append(Fault(hook, name, holds=True))

    def _add_resources(self, containers: list[Json]) -> None:
        """CPU requests are small, so that the pods that run at once fit a node of two cores."""
        qos_class = self._random.choices(["BestEffort", "Burstable", "Guaranteed"], [50, 43, 7])[0]
        sidecar_limits: Json = {}
        for container in containers:
            if qos_class == "Guaranteed":
                container["resources"] = {"limits": {"cpu": "50m", "memory": self._random.choice(["64Mi", "100M"])}}
            elif qos_class == "Burstable":
                requests = self._some_fields(0.6, {"cpu": ["0", "1m", "7m", "0.0155"], "memory": ["0", "1Mi", "60Mi"]})
                limits = self._some_fields(0.6, {"cpu": ["333m", "1", "1500m"], "memory": ["64Mi", "123456789"]})
                # The stock kubelet takes an earlier sidecar's limit for that of an init container without one.
                if container in self._spec["initContainers"]:
                    limits = {**sidecar_limits, **limits}
                if container["name"].startswith("sidecar"):
                    sidecar_limits = limits
                if "cpu" in limits:
                    requests.setdefault("cpu", "5m")
                container["resources"] = {"requests": requests, "limits": limits}
        if qos_class != "Guaranteed" and self._chance(0.06):
            self._spec["resources"] = {"requests": {"cpu": "80m", "memory": "600Mi"}, "limits": {"cpu": "2", "memory": "1Gi"}}

    def _add_namespaces_and_dns(self) -> None:
        self._spec.update(self._some_fields(0.1, {"hostNetwork": [True], "hostIPC": [True]}))
        self._spec.update(self._random.choices([{}, {"hostPID": True}, {"shareProcessNamespace": True}], [85, 5, 10])[0])
        self._spec.update(self._some_fields(0.2, {
            "hostname": ["web-0", "h" * 20],
            "subdomain": ["sub"],
            "setHostnameAsFQDN": [True],
            "hostAliases": [[{"ip": "192.0.2.1", "hostnames": ["a.test", "b"]}, {"ip": "2001:db8::1", "hostnames": ["c"]}]],
            "enableServiceLinks": [False],
            "dnsPolicy": ["Default", "ClusterFirstWithHostNet", "None"],
        }))
        if not self._spec.keys() & {"hostNetwork", "setHostnameAsFQDN"} and self._chance(0.05):
            self._spec["hostnameOverride"] = "other.name.test"
        if self._chance(0.2) or self._spec.get("dnsPolicy") == "None":
            self._spec["dnsConfig"] = {
                "nameservers": self._some(["192.0.2.1", "192.0.2.53", "10.43.0.10"], 3),
                **self._some_fields(0.6, {
                    "searches": [["a.test", "corp.test"], ["b.test."]],
                    "options": [[{"name": "ndots", "value": "2"}, {"name": "edns0"}], [{"name": "timeout", "value": ""}]],
                }),
            }
        if self._chance(0.05):
            self._spec["readinessGates"] = [{"conditionType": "a.test/gate"}]

    def _add_pod_security_context(self) -> None:
        if not self._chance(0.4):
            return
        context = self._spec["securityContext"] = self._some_fields(0.35, {
            "runAsUser": [0, 1002],
            "fsGroup": [3000],
            "fsGroupChangePolicy": ["OnRootMismatch"],
            "supplementalGroups": [[4000, 5]],
            "seccompProfile": [{"type": "RuntimeDefault"}],
        })
        # containerd refuses the stock kubelet's sandbox if it has a group without a user.
        if "runAsUser" in context and self._chance(0.5):
            context["runAsGroup"] = 2002
        if "hostNetwork" not in self._spec and self._chance(0.2):
            context["sysctls"] = [{"name": self._random.choice([".", "/"]).join(["net", "ipv4", "tcp_syncookies"]), "value": "0"}]

    def _add_volumes(self, containers: list[Json]) -> None:
        volumes = self._some(VOLUMES, 3) if self._chance(0.4) else []
        if self._chance(0.18):
            volumes.append((self._csi_volume(), ["file"]))
        for index, (source, sub_paths) in enumerate(volumes):
            self._spec["volumes"].append({"name": f"volume{index}", **source})
            for container in self._some(containers, len(containers)):
                mount = {"name": f"volume{index}", "mountPath": f"/mnt/{index}", **self._some_fields(0.3, {"readOnly": [True]})}
                if sub_paths and self._chance(0.25):
                    mount["subPath"] = self._random.choice(sub_paths)
                elif sub_paths and self._chance(0.1):
                    container["env"] = [*container.get("env", []), {"name": f"PART{index}", "value": sub_paths[0]}]
                    mount["subPathExpr"] = f"$(PART{index})"
                container["volumeMounts"].append(mount)

    def _csi_volume(self) -> Json:
        driver = self._random.choice(list(DRIVERS))
        source = {
            "driver": driver,
            "volumeAttributes": {"pod": self._name},
            **self._some_fields(0.3, {"fsType": ["ext4"], "readOnly": [True]}),
        }
        is_inline = self._chance(0.4)
        operations = ["NodePublishVolume", "NodeUnpublishVolume"]
        if driver == STAGING_DRIVER and not is_inline:
            operations.append("NodeStageVolume")
        if self._chance(0.3):
            self._pod.faults.append(Fault(self._random.choice(operations), holds=self._chance(0.4)))
        if is_inline:
            return {"csi": {**source, **self._some_fields(0.3, {"nodePublishSecretRef": [{"name": "passwords"}]})}}
        secret = {"name": "passwords", "namespace": NODE_PLACEHOLDER}
        source.update(self._some_fields(0.3, {"nodePublishSecretRef": [secret], "nodeStageSecretRef": [secret]}))
        name = f"{NODE_PLACEHOLDER}-{self._name}"
        access_modes = [self._random.choice(["ReadWriteOnce", "ReadWriteMany", "ReadOnlyMany", "ReadWriteOncePod"])]
        volume = {
            "metadata": {"name": name, **self._some_fields(0.2, {"annotations": [{"pv.beta.kubernetes.io/gid": "6000"}]})},
            "spec": {
                "capacity": {"storage": "1Gi"},
                "accessModes": access_modes,
                "claimRef": {"namespace": NODE_PLACEHOLDER, "name": self._name},
                "csi": {**source, "volumeHandle": self._name},
                **self._some_fields(0.3, {"mountOptions": [["noatime", "hard"]]}),
            },
        }
        claim_spec = {"accessModes": access_modes, "volumeName": name, "resources": {"requests": {"storage": "1Gi"}}}
        claim_metadata = {"name": self._name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
        self._pod.storage = (volume, {"metadata": claim_metadata, "spec": claim_spec})
        # The stock kubelet ignores the PersistentVolume's own readOnly, and Skiff does not.
        is_read_only = self._chance(0.2) or "readOnly" in source
        return {"persistentVolumeClaim": {"claimName": self._name, "readOnly": is_read_only}}

    def _add_obstacle(self, container: Json) -> None:
        """At most one fault or mistake keeps a pod from starting."""
        if any(fault.blocks_start for fault in self._pod.faults):
            return
        name = container["name"]
        can_have_hooks = not name.startswith("init") and name in self._pod.listening
        operation = self._random.choice(
            ["mistake", "PullImage", "PullImage", "RunPodSandbox", "CreateContainer", "StartContainer", "postStart", "startup"]
        )
        if operation == "mistake":
            container.update(self._random.choice(CONTAINER_MISTAKES))
        elif operation == "RunPodSandbox":
            self._pod.faults.append(Fault(operation, holds=self._chance(0.5)))
        elif operation in ("PullImage", "CreateContainer"):
            self._use_registry(container)
            self._pod.faults.append(Fault(operation, name, holds=self._chance(0.5)))
        elif operation == "StartContainer" or not can_have_hooks:
            self._pod.faults.append(Fault("StartContainer", name, holds=True))
        else:
            self._pod.faults = [fault for fault in self._pod.faults if fault.container != name]
            self._pod.faults.append(Fault(operation, name, holds=operation == "postStart"))
            if operation == "postStart":
                container.setdefault("lifecycle", {})[operation] = self._handler(name, operation)
            else:
                container["startupProbe"] = {**self._handler(name, operation), "periodSeconds": 1, "failureThreshold": 1000}
