"""Keeps the node of a data folder running. Each process of a service has one supervisor.

The supervisor that gets the folder's lock hosts the node and publishes its status. The others read
that status. If the node stops or cannot start, its supervisor publishes the reason and releases the
lock. Any other process may then try at once, and this one tries again after a backoff.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from math import inf

from msgspec.structs import replace

from .data_folder import DataFolder, Status
from .health import refusal_by_peers
lazy from ...node import Node

log = logging.getLogger("quorate.embedded")

POLL_SECONDS = 0.1  # between checks whether this process must take the node over
CHECK_SECONDS = 0.5  # between checks of the node that this process hosts
ADDRESS_WAIT_SECONDS = 10.0  # how long the hosting process may take to publish its address
JOIN_WAIT_SECONDS = 5.0  # how long a joining node that waits for its peers may hold up the service
BACKOFF_FIRST_SECONDS = 0.5
BACKOFF_MAX_SECONDS = 30.0


class Supervisor:
    """Calls `on_change` when `status` or `node` has changed, and `on_stop` with the reason when the
    node has stopped in this process or could not start there."""

    def __init__(
        self, folder: DataFolder, on_change: Callable[[], None], on_stop: Callable[[str], None]
    ) -> None:
        self.status = Status()
        self.node: Node | None = None  # A failed node stays here until another has replaced it.
        self._folder = folder
        self._on_change = on_change
        self._on_stop = on_stop
        self._task: asyncio.Task[None] | None = None
        self._first_start: asyncio.Task[None] | None = None
        self._failed_at = -inf
        self._backoff_seconds = 0.0

    async def start(self) -> None:
        """Starts the node, or waits for its address. Raises NodeStartError or SettingsError.

        If another process is retrying, this one leaves its first try to the loop. An exception
        would make a web server stop a service that is running."""
        for _ in range(round(ADDRESS_WAIT_SECONDS / POLL_SECONDS)):
            if not self._folder.is_retried() and self._folder.take():
                await self._start_first_node()
            else:
                self._read_status()
            if self.status.http:
                self._task = asyncio.create_task(self._supervise())
                return
            await asyncio.sleep(POLL_SECONDS)
        raise TimeoutError(
            f"another process has locked {self._folder.folder} to host the embedded node, but has "
            "not written the node's address there: that process is stuck or about to exit"
        )

    async def stop(self) -> None:
        """Stops the node and releases the locks. Call it after a failed `start` too."""
        try:
            for task in filter(None, (self._task, self._first_start)):
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
            if self.node is not None:
                await self.node.stop()
        finally:
            self._folder.end_retries()
            self._folder.release()
            self.node = None
            self._on_change()

    async def _start_first_node(self) -> None:
        """Starts the node. If it cannot join its peers, the start continues in the background,
        because a web server handles neither requests nor SIGTERM during its start-up."""
        start = self._first_start = asyncio.create_task(self._start_node(failure=None))
        while True:
            await asyncio.wait([start], timeout=CHECK_SECONDS)
            if start.done():
                return start.result()
            if self.status.failure is not None:
                return None

    async def _supervise(self) -> None:
        while True:
            try:
                if start := self._first_start:
                    self._first_start = None
                    await start
                elif not self._folder.is_taken:
                    await self._wait_for_lock()
                    await self._start_node(self.status.failure)
                    log.info("this process hosts the node from now on (the embedded node)")
            except Exception as error:
                self._fail(f"the node could not start here: {error}")
                continue
            reason = await self._watch_node()
            if reason is None:  # The program itself has stopped the node.
                return
            self._fail(f"the node stopped: {reason}")

    async def _wait_for_lock(self) -> None:
        now = asyncio.get_running_loop().time
        while now() < self._failed_at + self._backoff_seconds or not self._folder.take():
            await asyncio.sleep(POLL_SECONDS)
            self._read_status()

    def _read_status(self) -> None:
        status = self._folder.changed_status()
        if status is not None:
            if status.failure is None:
                self.node = None
            self._set_status(status)

    async def _start_node(self, failure: str | None) -> None:
        """Starts the node. `failure` stays in the status until the node works again."""
        from ...node import Node

        settings = self._folder.settings()
        status = replace(self._folder.status_for(settings), failure=failure)
        self._folder.publish(status)
        self._set_status(status)
        node = Node(settings)
        reporter = asyncio.create_task(self._report_join_problem(node))
        try:
            await node.start()
        except BaseException:
            await node.stop()
            raise
        finally:
            reporter.cancel()
        self._folder.note_data()
        self.node = node
        self._publish(status)
        self._on_change()

    async def _report_join_problem(self, node: Node) -> None:
        await asyncio.sleep(JOIN_WAIT_SECONDS)
        while True:
            if problem := node._join_problem():
                self._publish(replace(self.status, failure=f"the node {problem}"))
            await asyncio.sleep(CHECK_SECONDS)

    async def _watch_node(self) -> str | None:
        """Publishes the node's health and peers until it stops, and returns why it has stopped."""
        node = self.node
        assert node is not None
        earlier_failure = self.status.failure
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    return await node.ended()
            if node.failure is not None:
                continue
            if node.raft.leader_id is None:
                failure = refusal_by_peers(node) or earlier_failure
                self._publish(replace(self.status, failure=failure))
            else:
                earlier_failure = None
                failure = node._reason_for_repair()
                self._publish(replace(self.status, failure=failure, peers=self._peers_of(node)))

    def _peers_of(self, node: Node) -> dict[str, str]:
        """Returns the other members' URLs. A member that is down keeps its last URL."""
        return {
            member: url or self.status.peers[member]
            for member, url in node.raft.addresses()
            if member != node.raft.node_id and (url or member in self.status.peers)
        }

    def _fail(self, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._failed_at > 2 * BACKOFF_MAX_SECONDS:
            self._backoff_seconds = BACKOFF_FIRST_SECONDS
        else:
            self._backoff_seconds = min(2 * self._backoff_seconds, BACKOFF_MAX_SECONDS)
        self._failed_at = now
        with contextlib.suppress(OSError):  # The disk may be the cause of the failure.
            self._folder.begin_retries()
        self._publish(replace(self.status, failure=reason))
        self._folder.release()
        self._on_stop(reason)

    def _publish(self, status: Status) -> None:
        if self._folder.is_taken:
            # If a failure cannot be written, the other processes meet it when they take over.
            with contextlib.suppress(OSError):
                self._folder.publish(status)
        self._set_status(status)

    def _set_status(self, status: Status) -> None:
        if status.failure is None:
            self._folder.end_retries()
        if status != self.status:
            self.status = status
            self._on_change()
