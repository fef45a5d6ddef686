"""A generated request, kept in parts so that it can be simplified."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote

from differential.client import JSON
from differential.documents import Json

from .identities import ADMIN, Caller
from .kinds import Key


def replace_last_slash(path: str, replacement: str) -> str:
    return replacement.join(path.rsplit("/", 1))


def encode_every_byte(path: str) -> str:
    segments = [unquote(segment).encode() for segment in path.split("/")]
    return "/".join("".join(f"%{byte:02x}" for byte in segment) for segment in segments)


#: Other spellings of a path, and paths that a careless parser takes for the same.
PATH_FORMS: dict[str, Callable[[str], str]] = {
    "trailing-slash": lambda path: path + "/",
    "trailing-slashes": lambda path: path + "//",
    "leading-slashes": lambda path: "/" + path,
    "doubled-slash": lambda path: replace_last_slash(path, "//"),
    "empty-namespace": lambda path: path.replace("/alpha/", "//"),
    "encoded-slash": lambda path: replace_last_slash(path, "%2F"),
    "encoded": encode_every_byte,
    "encoded-twice": lambda path: path.replace("/one", "/%256fne"),
    "barely-encoded": lambda path: quote(unquote(path), safe="/!$&'()*+,;=:@"),
    "dot": lambda path: replace_last_slash(path, "/./"),
    "dot-dot": lambda path: path + "/../two",
    "encoded-dot-dot": lambda path: path + "%2F..%2Ftwo",
    "further-segments": lambda path: path + "/two/more",
    "semicolon": lambda path: path + ";two",
    "nul": lambda path: path + "%00",
    "capital": lambda path: path.replace("/s", "/S"),
}


@dataclass(frozen=True)
class Option:
    """A part of the query."""

    #: Stands for the option in signatures.
    label: str
    text: str


@dataclass(frozen=True)
class Edit:
    """A merge patch for the body."""

    label: str
    patch: Json


@dataclass(frozen=True)
class Request:
    caller: Caller
    method: str
    #: An object, a collection, or any other path.
    target: Key | str
    subresource: str = ""
    #: `watch` or `proxy`, which old clients put before the resource.
    prefix: str = ""
    form: str = ""
    options: tuple[Option, ...] = ()
    accept: str = JSON
    content_type: str = JSON
    #: A document, or the key of the stored object to send back.
    body: Json = None
    edits: tuple[Edit, ...] = ()

    @property
    def is_read(self) -> bool:
        return self.method in ("GET", "HEAD")

    @property
    def may_watch(self) -> bool:
        return self.prefix == "watch" or any("watch" in option.label for option in self.options)

    def has_option(self, label: str) -> bool:
        return any(option.label == label for option in self.options)

    @property
    def path(self) -> str:
        if isinstance(self.target, str):
            path = self.target
        else:
            path = f"{self.target.path}/{self.subresource}".removesuffix("/")
            if self.prefix:
                root = self.target.kind.root
                path = f"{root}/{self.prefix}{path.removeprefix(root)}"
        return PATH_FORMS[self.form](path) if self.form else path

    @property
    def shape(self) -> str:
        """The request without its names and values, such as `node GET watch/NS/Secret/NAME (fields)`."""
        if isinstance(self.target, str):
            path = self.target
        else:
            key = self.target
            segments = [self.prefix, key.namespace and "NS", key.kind.name, key.name and "NAME", self.subresource]
            path = "/".join(filter(None, segments))

        features = [self.form, *(option.label for option in self.options), *(edit.label for edit in self.edits)]
        if self.accept != JSON:
            features.append("accept")
        return f"{self.caller.category} {self.method} {path} ({' '.join(filter(None, features))})"

    def simplifications(self) -> Iterator["Request"]:
        """The requests that have one feature less."""
        if self.accept != JSON:
            yield replace(self, accept=JSON)
        if self.form:
            yield replace(self, form="")
        for option in self.options:
            yield replace(self, options=tuple(other for other in self.options if other is not option))
        for edit in self.edits:
            yield replace(self, edits=tuple(other for other in self.edits if other is not edit))
        if self.caller is not ADMIN:
            yield replace(self, caller=ADMIN)
