"""Prints the disk writes, wake-ups and CPU time of an idle cluster. scripts/bench-idle runs it in the cluster's PID namespace.

A wake-up is a voluntary context switch. The kernel forgets a thread's count when it exits, so threads are sampled every
second, and programs that run for less than that count only in the CPU time.
"""

import argparse
import os
import re
import subprocess
import time
from collections import Counter
from pathlib import Path

from .cluster import figure

# The application, and what keeps the namespaces alive.
NOT_COUNTED = {"bash", "sleep", "httpd"}
SECTOR_BYTES = 512
WRITTEN_SECTORS_FIELD = 6
# Each fsync and each commit of the journal causes one or two.
FLUSHES_FIELD = 15


def read_if_alive(file: Path) -> str:
    try:
        return file.read_text()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def processes() -> dict[Path, str]:
    """The /proc directories of the cluster's processes, with names such as `kubelet` and `skiff-agent`."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        name = read_if_alive(process / "comm").strip()
        if name == "skiff":
            name = "-".join([name, *read_if_alive(process / "cmdline").split("\0")[1:2]])
        if name and name not in NOT_COUNTED and int(process.name) != os.getpid():
            found[process] = name
    return found


def switches_by_thread() -> dict[tuple[str, str], int]:
    switches = {}
    for process, name in processes().items():
        try:
            threads = list((process / "task").iterdir())
        except (FileNotFoundError, ProcessLookupError):
            continue
        for thread in threads:
            if count := re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", read_if_alive(thread / "status")):
                switches[name, thread.name] = int(count[1])
    return switches


def cpu_ms() -> float:
    """User and system time, with that of children that have exited."""
    fields = (read_if_alive(process / "stat").rpartition(")")[2].split()[11:15] for process in processes())
    return sum(int(ticks) for times in fields for ticks in times) * 1000 / os.sysconf("SC_CLK_TCK")


def written_bytes(mount: Path) -> int:
    """What has reached the block device, including the file system's journal."""
    subprocess.run(["sync", "--file-system", mount], check=True)
    return device_statistic(mount, WRITTEN_SECTORS_FIELD) * SECTOR_BYTES


def device_statistic(mount: Path, field: int) -> int:
    device = mount.stat().st_dev
    return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[field])


def measure(mount: Path, seconds: int) -> None:
    written = written_bytes(mount)
    flushes = device_statistic(mount, FLUSHES_FIELD)
    cpu = cpu_ms()
    first = switches_by_thread()
    last = dict(first)
    began = time.monotonic()
    while (elapsed := time.monotonic() - began) < seconds:
        time.sleep(1)
        last.update(switches_by_thread())
    figure("disk-flushes", (device_statistic(mount, FLUSHES_FIELD) - flushes) / elapsed * 3600, "1/hour")
    figure("disk-writes", (written_bytes(mount) - written) / elapsed * 3600 / 2**20, "MiB/hour")
    figure("cpu", (cpu_ms() - cpu) / elapsed, "ms/s")
    by_program: Counter[str] = Counter()
    for (name, thread), count in last.items():
        by_program[name] += count - first.get((name, thread), 0)
    figure("wake-ups", by_program.total() / elapsed, "1/s")
    for name, count in (+by_program).most_common():
        figure(f"wake-ups-of-{name}", count / elapsed, "1/s")


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("mount", type=Path, help="a file system that only the cluster uses")
parser.add_argument("seconds", type=int)
flags = parser.parse_args()
measure(flags.mount, flags.seconds)
