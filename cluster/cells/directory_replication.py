"""Copies the directory from `home` to the other cells.

Each cell's leader runs a `Subscriber`, which long-polls the `Publisher` on the leader of `home`.
Only a leader that a majority has confirmed answers, and a cell has one request open at a time. A
cell therefore never goes back to an older directory, in which a revoked key would still be valid.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable

from cluster.actors.time_slicing import Slices
from cluster.api.errors import ProblemError
from cluster.cells.directory_diff import COMMAND_ROWS, Directory, SyncAnswer, SyncRequest, news_in
from cluster.clock import Clock
from cluster.machine import cells as tables
from cluster.machine.cells import HOME, Cell, Placement, PutCell
from cluster.machine.commands import Command
from cluster.machine.state import State

HOLD_SECONDS = 1.0  # Short, so that a cell soon notices a node of `home` that has gone silent.
COPY_SECONDS = 2.0  # How long a change of keys waits for the cells.
ABSENT_SECONDS = 5.0  # A change does not wait for a cell that has not polled for this long.

Propose = Callable[[Command], Awaitable[object]]


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class Publisher:
    """Answers the polls of the other cells, and knows how current their copies are. An instance
    serves one term of one leader."""

    def __init__(self, state: Callable[[], State], propose: Propose, clock: Clock) -> None:
        self._state = state
        self._propose = propose
        self._clock = clock
        self._directory = Directory()
        self._lock = asyncio.Lock()
        self._name = secrets.token_hex(8)  # Receipts of other publishers mean nothing here.
        self._began_s = _now_s()
        self._polled_s: dict[str, float] = {}
        self._copied: dict[str, int] = {}  # The generation that each cell has committed.
        self._changed = asyncio.Event()
        self._progressed = asyncio.Event()

    def wake(self) -> None:
        """End the polls that wait, because the directory may have changed."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def others(self) -> list[str]:
        return [row.name for row in tables.cells(self._state()).active() if row.name != HOME]

    def unsynced_cells(self) -> list[str]:
        """Return the cells that may have rows that `home` does not have yet."""
        return [name for name in self.others() if name not in self._copied]

    def silences_s(self) -> dict[str, float]:
        """Return for how long each cell has not polled."""
        now_s = _now_s()
        return {name: now_s - self._polled_s.get(name, self._began_s) for name in self.others()}

    async def answer(self, request: SyncRequest) -> SyncAnswer:
        """Answer a poll, after a wait if the cell is up to date. Raises ProblemError."""
        name = request.cell.name
        self._require_known(request)
        if (news := news_in(self._state(), request)) is not None:
            await self._propose(news)
        row = tables.cells(self._state()).find(name)
        if row is not None and row.urls and request.urls != row.urls:
            await self._propose(PutCell(name, request.urls))
        self._polled_s[name] = _now_s()
        publisher, _, generation = request.receipt.partition(":")
        if publisher == self._name and generation.isdecimal():
            self._copied[name] = int(generation[:18])
            progressed, self._progressed = self._progressed, asyncio.Event()
            progressed.set()
        changed = self._changed
        answer = await self._compare(request)
        if answer.buckets or answer.receipt != request.receipt:
            return answer
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HOLD_SECONDS):
                await changed.wait()
        return await self._compare(request)

    def _require_known(self, request: SyncRequest) -> None:
        """Refuse a cluster that only claims to be a cell, such as a restored copy in a drill."""
        claimed = request.cell
        row = tables.cells(self._state()).find(claimed.name)
        if row is None or claimed.version > row.version:
            row = claimed  # `home` was restored, and has lost the latest changes of this row.
        if row.name == HOME or row.number != claimed.number:
            raise ProblemError(
                "conflict",
                f"Another cluster has become the cell {row.name}, so the home cell refuses to "
                "sync with this cluster under that name.",
            )
        if row.urls and not set(row.urls).intersection(request.urls):
            raise ProblemError(
                "conflict",
                f"The cell {row.name} is registered at {', '.join(row.urls)}. If it has moved to "
                f"this cluster, run `quorate cells add {row.name} {','.join(request.urls)}`.",
            )

    async def _compare(self, request: SyncRequest) -> SyncAnswer:
        async with self._lock:
            is_confirmed = tables.is_confirmed(self._state())
            await Slices(self._clock).run(self._directory.refresh(self._state()))
            receipt = f"{self._name}:{self._directory.generation}"
            answer = self._directory.answer(request.checksums, receipt)
        answer.is_confirmed = is_confirmed
        return answer

    async def await_copies(self) -> list[str]:
        """Wait until the cells that are in contact have copied the present directory, at most for
        COPY_SECONDS. Return all cells that have not copied it."""
        async with self._lock:
            await Slices(self._clock).run(self._directory.refresh(self._state()))
            generation = self._directory.generation
        self.wake()

        def behind() -> dict[str, float]:
            silences_s = self.silences_s().items()
            return {name: s for name, s in silences_s if self._copied.get(name, 0) < generation}

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COPY_SECONDS):
                while any(silence_s < ABSENT_SECONDS for silence_s in behind().values()):
                    await self._progressed.wait()
        return list(behind())


class Subscriber:
    """Keeps one cell's copy of the directory current. An instance serves one term of one leader."""

    def __init__(
        self,
        state: Callable[[], State],
        propose: Propose,
        clock: Clock,
        ask: Callable[[SyncRequest], Awaitable[SyncAnswer]],
    ) -> None:
        self._state = state
        self._propose = propose
        self._clock = clock
        self._ask = ask
        self._directory = Directory()
        self._receipt = ""
        self._cells: list[Cell] = []
        self._placements: list[Placement] = []
        self.synced_s = _now_s()  # When the copy was last known to be current.
        self.is_stuck = False  # The copies differ, and neither has the higher version.

    async def poll(self, urls: tuple[str, ...]) -> bool:
        """Ask `home` once, and commit what it returns. `urls` are the addresses of this cell's
        nodes. Return whether the copy is now complete, and `home` is sure of its own."""
        state = self._state()
        await Slices(self._clock).run(self._directory.refresh(state))
        own = tables.cells(state).find(tables.own_cell(state))
        assert own is not None, "a cell has no row of its own"
        # `home` takes a receipt as proof that it has all rows in which this cell is ahead.
        receipt = self._receipt if len(self._placements) <= COMMAND_ROWS else ""
        ahead = self._cells, self._placements[:COMMAND_ROWS]
        answer = await self._ask(SyncRequest(own, urls, self._directory.checksums, receipt, *ahead))
        difference = self._directory.difference(answer)
        for command in difference.commands:
            await self._propose(command)
        self._cells, self._placements = difference.cells, difference.placements
        has_moved = difference.commands or self._cells or self._placements
        self.is_stuck = bool(answer.buckets) and not has_moved and answer.receipt == self._receipt
        self._receipt = answer.receipt
        if answer.receipt:
            self.synced_s = _now_s()
        return bool(answer.receipt) and answer.is_confirmed
