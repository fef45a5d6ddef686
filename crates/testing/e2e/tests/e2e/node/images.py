"""Fills a registry with images for tests, sound ones and others, and holds up a pull.
    images.py push REGISTRY FOLDER ARCHIVE   FOLDER is where the registry keeps its files; ARCHIVE has an image to build upon
    images.py copy REGISTRY NAME:TAG ARCHIVE pushes the image of an archive unchanged
    images.py hold ADDRESS REGISTRY FILE     passes on what the registry says, but a long answer only in part until FILE is there
"""
import gzip
import hashlib
import io
import json
import os
import pathlib
import socket
import socketserver
import sys
import tarfile
import threading
import time
import urllib.request

OCI = "application/vnd.oci.image."


def sum_of(blob):
    return "sha256:" + hashlib.sha256(blob).hexdigest()


def layer(*entries):
    """A layer of files (name, content), symbolic links (name, "-> target") and hard links (name, "=> target")."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, content in entries:
            entry = tarfile.TarInfo(name)
            kind = {b"-> ": tarfile.SYMTYPE, b"=> ": tarfile.LNKTYPE}.get(content[:3])
            if kind:
                entry.type, entry.linkname = kind, content[3:].decode()
            else:
                entry.size = len(content)
            archive.addfile(entry, None if kind else io.BytesIO(content))
    return out.getvalue()


class Pushed:
    def __init__(self, registry, folder, archive):
        self.registry, self.folder = registry, pathlib.Path(folder)
        with tarfile.open(archive) as files:
            read = lambda digest: files.extractfile("blobs/" + digest.replace(":", "/")).read()
            index = json.load(files.extractfile("index.json"))
            manifest = json.loads(read(index["manifests"][0]["digest"]))
            self.config = json.loads(read(manifest["config"]["digest"]))
            self.base = read(manifest["layers"][0]["digest"])

    def ask(self, method, url, body=b"", kind="application/octet-stream"):
        request = urllib.request.Request(url, body, {"Content-Type": kind}, method=method)
        return urllib.request.urlopen(request, timeout=30).headers

    def blob(self, name, blob):
        place = self.ask("POST", f"http://{self.registry}/v2/{name}/blobs/uploads/")["Location"]
        self.ask("PUT", f"{place}&digest={sum_of(blob)}", blob)
        return {"digest": sum_of(blob), "size": len(blob)}

    def image(self, name, plain=b"", packed=None, claimed=None):
        """The base with another layer, whose packed form and whose sum in the configuration may be wrong."""
        layers, sums = [self.base], list(self.config["rootfs"]["diff_ids"])
        if plain:
            layers.append(packed or gzip.compress(plain, 1))
            sums.append(claimed or sum_of(plain))
        config = {**self.config, "rootfs": {"type": "layers", "diff_ids": sums}}
        blobs = [self.blob(name, blob) for blob in (json.dumps(config).encode(), *layers)]
        kinds = [OCI + "config.v1+json"] + [OCI + "layer.v1.tar+gzip"] * len(layers)
        config, *layers = [{"mediaType": kind, **blob} for kind, blob in zip(kinds, blobs)]
        kind = OCI + "manifest.v1+json"
        manifest = {"schemaVersion": 2, "mediaType": kind, "config": config, "layers": layers}
        manifest = json.dumps(manifest).encode()
        self.ask("PUT", f"http://{self.registry}/v2/{name}/manifests/1", manifest, kind)
        return layers[-1]["digest"], sum_of(manifest)

    def spoil(self, digest, old, new):
        """What is on the registry's disk is no longer what its name says, though as long."""
        digest = digest.removeprefix("sha256:")
        path = self.folder / "docker/registry/v2/blobs/sha256" / digest[:2] / digest / "data"
        path.write_bytes(path.read_bytes().replace(old, new, 1))

    def all(self):
        self.image("good/app")
        self.image("good/large", layer(("large", os.urandom(8 << 20))))
        noise = layer(("noise", os.urandom(1 << 20)))
        self.image("bad/short", noise, packed=gzip.compress(noise)[: 1 << 19])
        self.image("bad/text", noise, packed=b"this is no archive\n" * 99)
        self.image("bad/sum", noise, claimed=sum_of(b""))
        self.spoil(self.image("bad/layer", layer(("noise", b"1")))[0], b"\x1f\x8b\x08", b"\x1f\x8b\x07")
        self.spoil(self.image("bad/manifest", layer(("noise", b"2")))[1], b" ", b"\n")
        up = "../" * 20
        self.image("out/files", layer((up + "etc/climbed", b"1"), ("/etc/rooted", b"1"), ("way", b"-> /etc"),
                                      ("way/linked", b"1"), ("up", b"-> " + up.encode() + b"etc"), ("up/led", b"1")))
        self.image("out/link", layer(("taken", b"=> " + up.encode() + b"etc/hostname"), ("taken", b"1")))


def copy_image(registry: str, reference: str, archive: str) -> None:
    name, tag = reference.split(":")
    target = Pushed(registry, ".", archive)
    with tarfile.open(archive) as files:
        members = {entry.name: file.read() for entry in files if (file := files.extractfile(entry))}
    blobs = {path.removeprefix("blobs/").replace("/", ":"): blob for path, blob in members.items()}
    listed = json.loads(members["index.json"])["manifests"][0]
    manifest = json.loads(blobs[listed["digest"]])
    for part in (manifest["config"], *manifest["layers"]):
        target.blob(name, blobs[part["digest"]])
    target.ask("PUT", f"http://{registry}/v2/{name}/manifests/{tag}", blobs[listed["digest"]], listed["mediaType"])


class Hold(socketserver.BaseRequestHandler):
    def handle(self):
        host, port = sys.argv[3].split(":")
        other = socket.create_connection((host, int(port)))
        threading.Thread(target=self.copy, args=(self.request, other, None), daemon=True).start()
        self.copy(other, self.request, 4 << 20)

    def copy(self, source, sink, most):
        passed = 0
        while data := source.recv(1 << 16):
            passed += len(data)
            while most and passed > most and not os.path.exists(sys.argv[4]):
                time.sleep(0.05)
            sink.sendall(data)


if sys.argv[1] == "push":
    Pushed(*sys.argv[2:]).all()
elif sys.argv[1] == "copy":
    copy_image(*sys.argv[2:])
else:
    socketserver.ThreadingTCPServer.daemon_threads = True
    host, port = sys.argv[2].split(":")
    socketserver.ThreadingTCPServer((host, int(port)), Hold).serve_forever()
