"""Jobs whose pods succeed, fail, hang or are deleted."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from .. import manifests, steps
from ..kinds import JOB, Json
from ..scenario import RESTART, Step
from ..steps import choose, some_of

NAME = "work"
#: The controller collects a Job's pod events for a second before it acts.
BATCH_SECONDS = 2.5
FIRST_BACKOFF_SECONDS = 10


def _failure_policy(random: Random, per_index: bool) -> Json:
    def on_exit(action: str, operator: str, code: int) -> Json:
        return {"action": action, "onExitCodes": {"operator": operator, "values": [code]}}

    rules = [
        on_exit("FailJob", "In", 2),
        on_exit("Ignore", "In", 3),
        on_exit("Count", "NotIn", 1),
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
        *([on_exit("FailIndex", "In", 1)] if per_index else []),
    ]
    return {"rules": random.sample(rules, random.randint(1, 3))}


def _spec(random: Random, scenario: str) -> Json:
    completions = random.randint(1, 4)
    spec: Json = {
        "template": manifests.pod_template(scenario, NAME, restartPolicy="Never"),
        "parallelism": random.randint(1, 3),
    }
    spec |= some_of(random, 0.5, backoffLimit=random.randrange(3)) | some_of(
        random, 0.15, suspend=True, ttlSecondsAfterFinished=0
    )
    if random.random() < 0.5:
        spec |= {"completionMode": "Indexed", "completions": completions}
        success_rule = random.choice(
            [{"succeededCount": 1}, {"succeededIndexes": "0"}, {"succeededIndexes": f"{completions - 1}"}]
        )
        spec |= some_of(random, 0.3, successPolicy={"rules": [success_rule]})
        if random.random() < 0.4:
            spec |= {"backoffLimitPerIndex": random.randrange(2)} | some_of(random, 0.5, maxFailedIndexes=random.randrange(2))
    else:
        spec |= some_of(random, 0.8, completions=completions)
    if random.random() < 0.35:
        spec["podFailurePolicy"] = _failure_policy(random, per_index="backoffLimitPerIndex" in spec)
    else:
        spec |= some_of(random, 0.4, podReplacementPolicy="Failed")
    return spec


def _edit(random: Random, spec: Json) -> Step:
    size = random.randint(1, 4)
    resize = {"parallelism": random.randrange(4)}
    if spec.get("completionMode") == "Indexed" and "successPolicy" not in spec and random.random() < 0.5:
        resize = {"parallelism": size, "completions": size}
    changes: Json = random.choice([resize, {"suspend": True}, {"suspend": False}, {"suspend": False}])
    # Whether a finished Job may still be resized is for the API servers to agree on.
    return Step(f"patch the Job with {changes}", lambda scope: scope.patch(JOB, NAME, {"spec": changes}).code)


def job(random: Random, scenario: str) -> Iterator[Step]:
    spec = _spec(random, scenario)
    yield steps.add_node(scenario, 0)
    story = [steps.create(JOB, {"metadata": {"name": NAME}, "spec": spec})]
    # A deleted pod starts a backoff in real time, which doubles with each earlier failure. So it comes first or not at all.
    if random.random() < 0.25:
        disruption = random.choice([steps.delete_pod(random), steps.evict_pod(random)])
        story.append(replace(disruption, min_seconds=FIRST_BACKOFF_SECONDS + BATCH_SECONDS))
    for _ in range(random.randint(2, 6)):
        choices = [
            (5, steps.finish_pod(random, 0)),
            (4, steps.finish_pod(random, random.randint(1, 3))),
            (2, _edit(random, spec)),
            (1, steps.make_pod_unready(random)),
            (0.7, steps.hold_terminations(random.random() < 0.7)),
            (0.5, steps.relabel_pod(random, {"batch.kubernetes.io/controller-uid": None})),
            (0.1, RESTART),
        ]
        story.append(choose(random, choices))
    story += [steps.hold_terminations(False), steps.delete(JOB, NAME, random.choice(steps.DELETION_POLICIES))]
    story += [steps.delete_pod(random)]
    for step in story:
        yield step if step is RESTART else replace(step, min_seconds=max(step.min_seconds, BATCH_SECONDS))
