"""The families of scenarios. A seed picks the family, and decides everything within it."""

from collections.abc import Callable, Iterator
from random import Random

from ..scenario import Step
from . import accounting, jobs, ownership, placement, services, volumes, workloads

#: A generator gets the name of its scenario.
FAMILIES: dict[str, Callable[[Random, str], Iterator[Step]]] = {
    "deployment": workloads.deployment,
    "statefulset": workloads.stateful_set,
    "daemonset": workloads.daemon_set,
    "job": jobs.job,
    "budget": accounting.budget,
    "quota": accounting.quota,
    "ownership": ownership.ownership,
    "volumes": volumes.volumes,
    "service": services.service,
    "feasibility": placement.feasibility,
    "preemption": placement.preemption,
}


def family_of(seed: int) -> str:
    return list(FAMILIES)[seed % len(FAMILIES)]


def generate(seed: int, scenario: str) -> list[Step]:
    return list(FAMILIES[family_of(seed)](Random(seed), scenario))
