"""Chooses what happens to a pod next, from the state in which both kubelets have settled."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from control_loops.kinds import Json

from .images import NUMERIC_USER_IMAGE, ROOT_IMAGE
from .pods import LONG_GRACE_SECONDS, listening_command
from .record import PROBES, Fault
from .side import Side

#: Bounds a scenario in which init containers fail again and again.
MAX_STEPS = 10


@dataclass(frozen=True)
class Step:
    description: str
    apply: Callable[[Side], object]
    #: Whether the kubelet has visibly reacted.
    has_effect: Callable[[Side], object] = lambda side: True
    #: Prefixes the signatures of this step's differences, where a situation has known ones of its own.
    situation: str = ""
    #: The kubelet or the runtime is down while the step is applied.
    during_restart: bool = False
    #: The effect may come only after a backoff that has grown.
    ends_backoff: bool = False


class StepGenerator:
    def __init__(self, seed: int, reference: Side, includes_restart: bool) -> None:
        self._random = Random(f"steps {seed}")
        self._side = reference
        self._mishaps_left = self._random.choices([0, 1, 2, 3], [30, 45, 20, 5])[0]
        self._restart_left = includes_restart

    def steps(self) -> Iterator[Step]:
        yield Step("create the pod", Side.create)
        for _ in range(MAX_STEPS):
            step = self._next_step()
            if step is None:
                break
            yield step
            if self._side.is_deleted:
                break
        if not self._side.is_deleted:
            yield self._delete()
        for fault in sorted(self._side.record.faults_hit, key=str):
            if fault.holds and self._side.is_held() or fault.operation == "NodeUnpublishVolume":
                yield self._lift(fault, "call has returned" if fault.blocks_start else "")

    def _next_step(self) -> Step | None:
        side = self._side
        if fault := side.blocking_fault():
            return self._lift(fault) if self._random.random() < 0.6 else None
        running = side.running_containers()
        initializing = [spec for spec in running if spec["name"].startswith("init")]
        if self._restart_left and not side.is_held() and (not initializing or self._random.random() < 0.3):
            self._restart_left = False
            return self._restart(running)
        if initializing and self._random.random() < 0.8:
            return self._exit(initializing[0], self._random.choice([0, 0, 0, 3]))
        if self._mishaps_left == 0 or not running:
            return None
        self._mishaps_left -= 1
        return self._mishap(self._random.choice(running))

    def _restart(self, running: list[Json]) -> Step:
        choices = [Step("nothing", lambda side: None), self._delete()]
        if running:
            choices += [self._exit(self._random.choice(running), self._random.choice([0, 3]))] * 2
        step = self._random.choice(choices)
        return Step(f"restart, and meanwhile: {step.description}", step.apply, step.has_effect, "restart", during_restart=True)

    def _mishap(self, container: Json) -> Step:
        name = container["name"]
        spec = self._side.record.pod["spec"]
        choices = [
            (6, self._exit(container, self._random.choice([0, 1, 3]))),
            (1, self._change_image(container)),
            (0.7, self._exceed_deadline()),
        ]
        if _survives_sandbox_predictably(spec):
            choices.append((1.5, self._kill_sandbox()))
        if "livenessProbe" in container:
            choices.append((15, self._fail_liveness(name)))
        if "readinessProbe" in container:
            choices.append((15, self._flip_readiness(name)))
        if "ephemeralContainers" not in spec:
            choices.append((0.7, self._add_ephemeral_container(name)))
        limits = container.get("resources", {}).get("limits", {})
        is_resizable = "resources" not in spec and not name.startswith("init")
        if is_resizable and limits and self._side.record.pod["status"]["qosClass"] == "Burstable":
            choices.append((3, self._resize(container)))
        return self._random.choices([step for _, step in choices], [weight for weight, _ in choices])[0]

    def _has_ended(self, container: str) -> Callable[[Side], bool]:
        """Whether the instance that runs now is no longer reported as running."""
        restart_count = self._side.status_of(container)["restartCount"]

        def has_ended(side: Side) -> bool:
            status = side.status_of(container)
            return "running" not in status["state"] or status["restartCount"] > restart_count

        return has_ended

    def _exit(self, container: Json, exit_code: int) -> Step:
        name = container["name"]
        # Skiff's pod and the stock one are alike, so the default path is there in both.
        message_file = container["terminationMessagePath"]
        last_words = self._random.choice([
            "",
            f"printf 'last words\\n' >{message_file};",
            f"printf '%5000s' end >{message_file};",
            "echo one; echo two;",
        ])
        line = f"{last_words} exit {exit_code}\n"
        return Step(f"{name} runs `{line.strip()}`", lambda side: side.record.send(name, line), self._has_ended(name))

    def _lift(self, fault: Fault, situation: str = "") -> Step:
        def has_succeeded(side: Side) -> bool:
            calls = (call for call in side.record.calls if not call.failed)
            return any((call.operation, call.target.name) == (fault.operation, fault.container) for call in calls)

        description = f"no longer: {fault}"
        if fault.holds or fault.operation in PROBES:
            return Step(description, lambda side: side.record.lift(fault), situation=situation)
        return Step(description, lambda side: side.record.lift(fault), has_succeeded, situation, ends_backoff=True)

    def _fail_liveness(self, name: str) -> Step:
        fault = Fault("liveness", name, attempt=self._side.status_of(name)["restartCount"])
        return Step(str(fault), lambda side: side.record.faults.add(fault), self._has_ended(name))

    def _flip_readiness(self, name: str) -> Step:
        fault = Fault("readiness", name)
        if fault in self._side.record.faults:
            return self._lift(fault)
        return Step(str(fault), lambda side: side.record.faults.add(fault))

    def _kill_sandbox(self) -> Step:
        checks = [self._has_ended(spec["name"]) for spec in self._side.running_containers()]
        return Step("the sandbox dies", Side.kill_sandbox, lambda side: all(check(side) for check in checks))

    def _change_image(self, container: Json) -> Step:
        name = container["name"]
        image = NUMERIC_USER_IMAGE if container["image"] == ROOT_IMAGE else ROOT_IMAGE
        if container.get("imagePullPolicy") == "Always":
            # The scripted registry has only the container's own repository.
            repository, _, tag = container["image"].partition(":")
            image = f"{repository}:{tag}next"
        patch = {"spec": {_list_of(name): [{"name": name, "image": image}]}}
        return Step(f"{name} gets the image {image}", lambda side: side.patch(patch), self._has_ended(name), "new image")

    def _exceed_deadline(self) -> Step:
        patch = {"spec": {"activeDeadlineSeconds": 1}}
        return Step("the pod exceeds its deadline", lambda side: side.patch(patch), Side.is_terminal, "deadline")

    def _add_ephemeral_container(self, target: str) -> Step:
        container = {
            "name": "debug",
            "image": ROOT_IMAGE,
            "command": listening_command("debug", "exit 0"),
            "volumeMounts": [{"name": "control", "mountPath": "/control"}],
            "targetContainerName": self._random.choice(["", target]),
        }

        def add(side: Side) -> None:
            os.mkfifo(side.record.control_directory / "debug")
            (side.record.control_directory / "debug").chmod(0o666)
            side.patch({"spec": {"ephemeralContainers": [container]}}, "/ephemeralcontainers")

        return Step("add an ephemeral container", add, lambda side: "running" in side.status_of("debug")["state"])

    def _resize(self, container: Json) -> Step:
        name = container["name"]
        resource = self._random.choice(sorted(container["resources"]["limits"]))
        # The stock kubelet lowers no memory limit before it has statistics of the container, which takes a minute here.
        value = self._random.choice(["250m", "1750m"]) if resource == "cpu" else "150Mi"
        patch = {"spec": {_list_of(name): [{"name": name, "resources": {"limits": {resource: value}}}]}}

        def is_resized(side: Side) -> bool:
            return bool(side.status_of(name).get("resources", {}).get("limits", {}).get(resource) == value)

        return Step(f"{name} gets a {resource} limit of {value}", lambda side: side.patch(patch, "/resize"), is_resized)

    def _delete(self) -> Step:
        is_long = self._side.record.pod["spec"]["terminationGracePeriodSeconds"] >= LONG_GRACE_SECONDS
        grace_seconds = self._random.choice([None, None, None, 0, 1, 90 if is_long else None])
        return Step(f"delete the pod with the grace period {grace_seconds}", lambda side: side.delete(grace_seconds))


def _survives_sandbox_predictably(spec: Json) -> bool:
    """The stock kubelet restarts every container in the new sandbox, whatever its own restartPolicy. After init containers,
    however, it decides again by the exit code that the sandbox's death caused. It also counts the restarts of every init
    container but the first from zero again.
    """
    init_containers = spec.get("initContainers", [])
    containers = [container for container in [*init_containers, *spec["containers"]] if not container["name"].startswith("sidecar")]
    if len(init_containers) > 1 or any("restartPolicy" in container for container in containers):
        return False
    return not init_containers or spec["restartPolicy"] != "OnFailure"


def _list_of(container: str) -> str:
    return "initContainers" if container.startswith(("init", "sidecar")) else "containers"
