"""Sends the same requests to Skiff and to the stock server. Every write is undone, so any request can be repeated."""

import time
from dataclasses import dataclass

from service_network.shared import Report

from . import kinds
from .connections import Response
from .coverage import Coverage
from .generator import Generator
from .kinds import Key
from .model import Model
from .request import Request
from .server import Server, send_reads
from .verdict import DENIED, Outcome, Verdict, compare, revealed_by
from .world import World

# The stock authorizers and admission plugins read from caches that lag, and on a busy machine a watch can time out before its
# first event. So a difference counts only if it is still there after each of these pauses, in seconds.
PAUSES = (0.02, 0.3, 2)

#: The signature of the first new difference with each verdict and method.
Examples = dict[tuple[Verdict | None, str], str]


@dataclass(frozen=True)
class Result:
    request: Request
    skiff: Outcome
    stock: Outcome
    verdict: Verdict | None

    @property
    def signature(self) -> str:
        assert self.verdict
        return f"{self.verdict.sort} {self.request.shape} {self.verdict.reason}".strip()


class Comparison:
    """The requests of one world."""

    def __init__(self, skiff: Server, stock: Server, world: World, report: Report, examples: Examples) -> None:
        self._servers = [skiff, stock]
        self._world = world
        self._report = report
        self._examples = examples

        for server in self._servers:
            server.populate(world)
        self._model = Model(skiff, world, world.marks, set())

    def run(self, count: int, coverage: Coverage) -> None:
        generator = Generator(self._world)
        requests = [generator.request() for _ in range(count)]

        # Reads come first, because a watch from an old revision would show the writes.
        for request, responses in send_reads(self._servers, [request for request in requests if request.is_read]):
            self._record(self._evaluate(request, responses), coverage)
        self._check_unchanged()

        for request in requests:
            if not request.is_read:
                self._record(self._send(request), coverage)
        self._check_unchanged()

        for server in self._servers:
            server.clear(self._world)

    def _check_unchanged(self) -> None:
        """Finds what was written by a read, or by a request for another kind."""
        for kind in kinds.STORED_KINDS:
            skiff, stock = (server.undo_writes(self._world, kind) for server in self._servers)
            if skiff != stock:
                self._report.add_difference(f"wrote unnoticed {kind.name}", f"seed {self._world.seed}", skiff, stock)

    def _send(self, request: Request, watch_seconds: int = 1) -> Result:
        exchanges = [server.send(request, watch_seconds) for server in self._servers]
        return self._evaluate(request, [exchange.finish() for exchange in exchanges])

    def _evaluate(self, request: Request, responses: list[Response]) -> Result:
        skiff, stock = (self._observe(request, *pair) for pair in zip(self._servers, responses, strict=True))
        return Result(request, skiff, stock, compare(request, skiff, stock))

    def _observe(self, request: Request, server: Server, response: Response) -> Outcome:
        revealed = revealed_by(request, response, self._world.marks)
        if request.is_read:
            return Outcome(response, revealed, self._model.leaks(request, response), set())

        effects = set()
        if isinstance(request.target, Key) and self._may_have_written(request, server, response):
            effects = server.undo_writes(self._world, request.target.kind)
        return Outcome(response, revealed, [], effects)

    def _may_have_written(self, request: Request, server: Server, response: Response) -> bool:
        """Saves most of the lists. Only the stock server's status is taken at its word."""
        if server is self._servers[0]:
            return server.has_new_revision()

        # A response can fail to be encoded after the write, and the deletion of a collection can fail halfway.
        is_authorized_deletion = request.method == "DELETE" and b"cannot delete" not in response.content
        return response.code not in (*DENIED, 400, 404, 405, 409, 422) or is_authorized_deletion

    def _record(self, result: Result, coverage: Coverage) -> None:
        self._report.count(str(result.stock.response.code))
        coverage.add(result.request, result.skiff.response, result.skiff.effects)

        if self._is_new(result):
            # Repeating and simplifying take seconds, so one example stands for those like it.
            group = (result.verdict, result.request.method)
            if group in self._examples:
                self._report_difference(self._examples[group], result)
                return

            result = self._confirm(result)
            if self._is_new(result):
                self._examples[group] = result.signature

        if result.verdict:
            self._report_difference(result.signature, result)

    def _report_difference(self, signature: str, result: Result) -> None:
        case = f"seed {self._world.seed}: {self._servers[0].describe(result.request)}"
        self._report.add_difference(signature, case, result.skiff, result.stock)

    def _is_new(self, result: Result) -> bool:
        return result.verdict is not None and not self._report.known_pattern(result.signature)

    def _confirm(self, result: Result) -> Result:
        # A leak counts even if it happens only once.
        for pause in () if result.skiff.leaks else PAUSES:
            time.sleep(pause)
            result = self._send(result.request, watch_seconds=1 + int(pause))
            if not self._is_new(result):
                return result
        return self._simplify(result)

    def _simplify(self, result: Result) -> Result:
        for request in result.request.simplifications():
            simpler = self._send(request)
            if simpler.verdict and result.verdict and simpler.verdict.sort == result.verdict.sort and self._is_new(simpler):
                return self._simplify(simpler)
        return result
