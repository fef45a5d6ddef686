#!/usr/bin/env python3
"""Stands in for Docker or Podman: `build -t NAME .` with COPY and CMD on busybox, `image inspect NAME` and `save NAME`."""

import gzip
import hashlib
import io
import json
import sys
import tarfile
from pathlib import Path

STORE = Path.home() / f".{Path(sys.argv[0]).name}-images"


def stored(name):
    return STORE / name.replace("/", "+")


def pack(files):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            entry.mode = 0o644
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def build(name):
    with tarfile.open(Path.home() / "out/images/busybox.tar") as base:

        def blob(descriptor):
            return base.extractfile("blobs/" + descriptor["digest"].replace(":", "/")).read()

        manifest = json.loads(blob(json.load(base.extractfile("index.json"))["manifests"][0]))
        config = json.loads(blob(manifest["config"]))
        base_layer = gzip.decompress(blob(manifest["layers"][0]))
    copied = {}
    for line in Path("Dockerfile").read_text().splitlines():
        match line.split():
            case ["COPY", source, target]:
                copied[target.lstrip("/")] = Path(source).read_bytes()
            case ["CMD", *words]:
                config["config"]["Cmd"] = json.loads(" ".join(words))
            case words if words != ["FROM", "busybox:1.35"]:
                sys.exit(f"unsupported: {line}")
    layer = pack(copied)
    config["rootfs"]["diff_ids"].append("sha256:" + hashlib.sha256(layer).hexdigest())
    index = [{"Config": "config.json", "RepoTags": [name], "Layers": ["0.tar", "1.tar"]}]
    files = {"manifest.json": json.dumps(index).encode(), "config.json": json.dumps(config).encode()}
    STORE.mkdir(exist_ok=True)
    stored(name).write_bytes(pack({"0.tar": base_layer, "1.tar": layer, **files}))


match sys.argv[1:]:
    case ["build", "-t", name, "."]:
        build(name)
    case ["image", "inspect", name]:
        sys.exit(0 if stored(name).exists() else f"No such image: {name}")
    case ["save", name]:
        sys.stdout.buffer.write(stored(name).read_bytes())
    case arguments:
        sys.exit(f"unsupported: {arguments}")
