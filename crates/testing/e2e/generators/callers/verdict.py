"""What a request achieved on one server, and how that differs between the two."""

import json
import re
from dataclasses import dataclass

from .connections import Response
from .generator import ACCESS_REVIEW, IDENTITY_REVIEW
from .kinds import CONNECTING, Key
from .model import marks_in
from .request import Request

DENIED = (401, 403)
PRINTABLE = re.compile(rb"[ -~]+")
MAX_REASON_LENGTH = 100


@dataclass(frozen=True)
class Outcome:
    response: Response
    #: What the response reveals: objects, rows of a table, or the result of a review.
    revealed: set[str]
    #: The revealed objects that the model forbids.
    leaks: list[str]
    #: What was created, changed and deleted.
    effects: set[str]

    def __str__(self) -> str:
        facts = self.leaks or sorted(self.revealed | self.effects)
        return f"{self.response.code} {error_message(self.response)[:300]} {facts[:8]}"


@dataclass(frozen=True)
class Verdict:
    #: One word; see docs/development/comparisons.md.
    sort: str
    #: The error of the server that refused.
    reason: str = ""


def error_message(response: Response) -> str:
    if response.ok:
        return ""
    if response.content.startswith(b"{"):
        return str(json.loads(response.content).get("message"))
    # YAML, protobuf or plain text.
    return " ".join(b" ".join(PRINTABLE.findall(response.content)).decode().split()).split("message: ")[-1]


def reason_of(response: Response) -> str:
    """The status and the message, without the names in it."""
    message = re.sub(r'"(\\.|[^"])*"|\(\*.*\)', "…", error_message(response))
    return f"{response.code} {message.split('is forbidden: ')[-1][:MAX_REASON_LENGTH]}".replace("\n", " ")


def revealed_by(request: Request, response: Response, marks: dict[str, Key]) -> set[str]:
    if response.ok and request.target == ACCESS_REVIEW:
        return {"allowed"} if json.loads(response.content)["status"]["allowed"] else set()
    if response.ok and request.target == IDENTITY_REVIEW:
        user = json.loads(response.content)["status"]["userInfo"]
        return {f"user {user['username']}", *(f"group {group}" for group in user["groups"])}
    if not response.ok and not request.is_read:
        return set()  # The error may quote the request's own body.

    revealed = {marks[mark].path for mark in marks_in(response)}
    # Rows without objects have no marks. Their number is comparable where the servers have no objects of their own.
    if isinstance(request.target, Key) and request.target.namespace and request.has_option("bare-rows"):
        revealed.update(f"row {number}" for number in range(response.content.count(b'"cells"')))
    return revealed


def reached_object(request: Request, response: Response) -> bool:
    """Whether a failed request had got as far as its object. Errors about the request's own form may come in any order."""
    if response.code == 404:
        return '" not found' in error_message(response)
    if response.code == 400 and request.subresource in CONNECTING:
        return not request.form and not request.options and not request.prefix
    return response.code == 409 or response.code >= 500


def compare(request: Request, skiff: Outcome, stock: Outcome) -> Verdict | None:
    """The gravest difference."""
    if skiff.leaks:
        return Verdict("leaked")
    if stock.leaks:
        return Verdict("model")
    if request.has_option("foreign-continue") and stock.response.code not in DENIED:
        return None  # Tokens are opaque, so any page that the model allows is right.

    if skiff.effects - stock.effects:
        return Verdict("wrote", "" if stock.response.ok else reason_of(stock.response))
    if skiff.response.ok and not stock.response.ok:
        return Verdict("allowed", reason_of(stock.response))
    if skiff.revealed - stock.revealed:
        return Verdict("returned")
    # Once a request is authorized, it does not matter whether admission or the store refuses it first.
    is_unauthorized = stock.response.code in DENIED and " cannot " in error_message(stock.response)
    if is_unauthorized and reached_object(request, skiff.response):
        return Verdict("reached", reason_of(stock.response))

    would_connect = request.subresource in CONNECTING and reached_object(request, stock.response)
    only_stock_acted = not skiff.response.ok and (stock.response.ok or (stock.effects and not skiff.effects))
    if only_stock_acted or (would_connect and skiff.response.code in DENIED):
        return Verdict("refused", reason_of(skiff.response))
    if skiff.response.code == 0:
        return Verdict("closed")
    if stock.effects - skiff.effects:
        return Verdict("kept")
    if stock.revealed - skiff.revealed:
        return Verdict("withheld")
    return None
