"""Reads the cgroups of QoS classes, pods and containers, as the cgroupfs driver lays them out in cgroup v1 or v2."""

from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")
IS_UNIFIED = (MOUNT / "cgroup.controllers").exists()
V1_FILES = [
    "cpu.shares", "cpu.cfs_quota_us", "cpu.cfs_period_us", "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "pids.max",
]
V2_FILES = ["cpu.weight", "cpu.max", "memory.max", "memory.swap.max", "memory.oom.group", "pids.max"]
QOS_GROUPS = ("kubepods", "kubepods/burstable", "kubepods/besteffort")


def _directory(controller: str, group: str) -> Path:
    return Path(f"{MOUNT}{group}" if IS_UNIFIED else f"{MOUNT}/{controller}{group}")


def read_files(group: str) -> dict[str, str]:
    values = {}
    for file in V2_FILES if IS_UNIFIED else V1_FILES:
        try:
            values[file] = (_directory(file.partition(".")[0], group) / file).read_text().strip()
        except OSError as error:
            values[file] = str(error.strerror)
    return values


def find_pod(root: str, uid: str) -> str | None:
    groups = (f"{root}/{qos_group}/pod{uid}" for qos_group in QOS_GROUPS)
    return next((group for group in groups if _directory("cpu", group).exists()), None)


def find_container(pod_group: str, container_id: str) -> str | None:
    """Runtimes decorate the ID in their own ways."""
    found = next(_directory("cpu", pod_group).glob(f"*{container_id}*"), None)
    return f"{pod_group}/{found.name}" if found else None


def processes(pod_group: str, container_id: str) -> list[int]:
    group = find_container(pod_group, container_id)
    if group is None:
        raise FileNotFoundError(f"{container_id} has no cgroup in {pod_group}")
    return [int(line) for line in (_directory("cpu", group) / "cgroup.procs").read_text().split()]
