"""Describes what a container finds at a mount. The two kubelets lay out their own directories differently."""

import stat
from pathlib import Path

from control_loops.kinds import Json


def describe(path: Path) -> Json:
    try:
        status = path.stat()
    except FileNotFoundError:
        return "absent"
    description: Json = {"mode": stat.filemode(status.st_mode), "owner": f"{status.st_uid}:{status.st_gid}"}
    if stat.S_ISREG(status.st_mode):
        description["content"] = "a token" if path.name == "token" else path.read_text(errors="backslashreplace")
    elif stat.S_ISDIR(status.st_mode):
        # Names with two leading dots belong to the atomic writer, and contain the time.
        description["entries"] = {entry.name: describe(entry) for entry in path.iterdir() if not entry.name.startswith("..")}
    return description
