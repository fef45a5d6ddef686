"""Counts what the requests achieved, because a run in which everything is refused would find no difference either."""

from collections import Counter

from . import kinds
from .connections import Response
from .kinds import Key
from .model import WATCH_EVENT, marks_in
from .request import Request
from .verdict import DENIED

CATEGORIES = ("user", "node", "account", "bootstrap", "anonymous", "impersonator")
COMMON = [f"{category} {result}" for category in CATEGORIES for result in ("allowed", "denied")] + ["read", "watched"]
OF_COMPARISON = [*COMMON, "created", "changed", "deleted"]
OF_OWN_ROUTES = [*COMMON, "history", *(kind.name for kind in kinds.COMPUTED)]
#: Each required event must happen at least once in so many requests.
REQUESTS_PER_EVENT = 1000
#: The share of all requests that must be allowed, and that must be denied.
MIN_SHARE = 0.1


class Coverage:
    def __init__(self, required: list[str]) -> None:
        self._required = required
        self._requests = 0
        self._events: Counter[str] = Counter()

    def add(self, request: Request, response: Response, effects: set[str]) -> None:
        self._requests += 1
        if "system:masters" in request.caller.effective_user.groups:
            return

        if response.ok or response.code in DENIED:
            result = "allowed" if response.ok else "denied"
            self._events.update([result, f"{request.caller.category} {result}"])
        self._events.update({effect.split()[0] for effect in effects})

        if not request.is_read or not marks_in(response):
            return
        if isinstance(request.target, Key) and request.target.kind in kinds.COMPUTED:
            self._events[request.target.kind.name] += 1
        elif WATCH_EVENT.search(response.content):
            self._events["watched"] += 1
        else:
            self._events["history" if request.has_option("history") else "read"] += 1

    def print_summary(self) -> bool:
        """Returns whether everything happened often enough."""
        minimums = dict.fromkeys(["allowed", "denied"], self._requests * MIN_SHARE)
        minimums |= dict.fromkeys(self._required, self._requests / REQUESTS_PER_EVENT)
        print("without administrators:", ", ".join(f"{event} {self._events[event]}" for event in minimums))

        rare = [event for event, minimum in minimums.items() if self._events[event] < minimum]
        if rare:
            print(f"TOO RARE for the run to prove anything: {', '.join(rare)}")
        return not rare
