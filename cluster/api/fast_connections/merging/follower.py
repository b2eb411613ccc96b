"""The follower's side: checks submissions, sends them to the leader together, and answers each.

A request that may have reached the leader is never sent again. If its answer is lost, the client
gets outcome_unknown, and can repeat the request with its idempotency key.
"""

import asyncio
import contextlib
import itertools
import logging
import math
from collections import deque
from contextvars import Context
from dataclasses import dataclass, field

import aiohttp

from cluster.actors.node_parts import NodeParts
from cluster.api.fast_connections.fast_connection import ReplyCallback
from cluster.api.fast_connections.merging import frames
from cluster.api.fast_connections.merging.frames import Answers, Part
from cluster.api.fast_connections.validated_options_cache import (
    ValidatedOptions,
    ValidatedOptionsCache,
)
from cluster.api.http.cluster_identity import ExpectedCluster
from cluster.api.http.errors import problem_parts
from cluster.api.http.forwarding import CONNECT_SECONDS, LEADERLESS_SECONDS, SUPERSEDED_SECONDS
from cluster.api.http.minimal_http import (
    JOBS_PATH,
    SubmissionHead,
    common_headers,
    http_response,
    json_response,
)
from cluster.machine.stored.jobs.commands import SingleJob
from cluster.services.access.principals import Keyring, Principal
from cluster.services.base.errors import outcome_unknown
from cluster.services.nodes.identity import own_generation, own_id
from cluster.startup.consensus_settings import MERGES, merge_protocol

log = logging.getLogger("quorate.api")

FRAME_REQUESTS_MAX = 500
FRAME_BYTES_TARGET = 256 << 10
UNSENT_FRAMES_MAX = 128
GATHER_S = 0.01  # The longest time for which a request waits for others.
CHECK_INTERVAL_S = 5.0
RECONNECT_S = 1.0


class SubmissionMerger:
    """Takes the submissions of a node that does not lead."""

    def __init__(
        self, node: NodeParts, cache: ValidatedOptionsCache, session: aiohttp.ClientSession
    ) -> None:
        self._node, self._cache, self._session = node, cache, session
        self._link: _Link | None = None
        self._links: set[_Link] = set()  # also those that only wait for their last answers
        self._connect_at = -math.inf
        self._is_closed = False
        node.raft.on_leader(self._on_leader)

    def try_submit(
        self, principal: Principal, head: SubmissionHead, body: bytes, reply: ReplyCallback
    ) -> bool:
        """Works like `FastRequestHandler.try_submit`."""
        link = self._link
        if link is None or link.is_retired:
            link = self._link = self._connect()
        if link is None or len(link.unsent) >= UNSENT_FRAMES_MAX:
            return False
        checked = None
        if head.request_key and not head.is_minimal and head.path != JOBS_PATH:
            try:
                checked = self._cache.check(principal, head, body)
            except Exception:
                return False  # The leader's ordinary route reports the error.
        link.add(head, body, checked, reply)
        return True

    def _connect(self) -> _Link | None:
        """Opens a link, unless no leader is known, or the leader runs another release."""
        raft, now_s = self._node.raft, asyncio.get_running_loop().time()
        if self._is_closed or now_s < self._connect_at or (url := raft.leader_http) is None:
            return None
        self._connect_at = now_s + RECONNECT_S
        protocols = {peer.id: peer.meta.get(MERGES) for peer in raft.consensus.peers()}
        if protocols.get(raft.leader_id or "") != merge_protocol():
            return None
        link = _Link(self._node, self._session, url)
        self._links.add(link)
        link.task.add_done_callback(lambda _: self._links.discard(link))
        return link

    def _on_leader(self, url: str | None) -> None:
        """Gives a former leader a short time to answer what it has committed."""
        self._connect_at = -math.inf
        grace_s = LEADERLESS_SECONDS if url is None else SUPERSEDED_SECONDS
        for link in self._links:
            if link.url != url:
                link.retire()
                asyncio.get_running_loop().call_later(grace_s, link.task.cancel)

    async def close(self) -> None:
        self._is_closed = True
        tasks = [link.task for link in self._links]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@dataclass(slots=True)
class _Frame:
    """Parts that have not been sent, each with the callbacks of its requests."""

    begun_at: float
    parts: dict[object, tuple[Part, list[ReplyCallback]]] = field(default_factory=dict)
    requests: int = 0
    size: int = 0


class _Link:
    """One WebSocket to a leader. Every request that it accepts gets exactly one reply."""

    def __init__(self, node: NodeParts, session: aiohttp.ClientSession, url: str) -> None:
        self._node, self.url = node, url
        self._loop = asyncio.get_running_loop()
        self.is_retired = False  # It accepts and sends no further requests.
        self.unsent: deque[_Frame] = deque()
        # By part number, the time of sending, the path and the callbacks.
        self._sent: dict[int, tuple[float, str, list[ReplyCallback]]] = {}
        self._numbers = itertools.count()
        self._expected = 0  # The next frame waits for this many requests.
        self._used_at = self._loop.time()
        self._changed = asyncio.Event()
        self._watch = self._loop.call_later(CHECK_INTERVAL_S, self._check_progress)
        self.task = self._loop.create_task(self._run(session), context=Context())
        self.task.add_done_callback(self._on_ended)

    def add(
        self,
        head: SubmissionHead,
        body: bytes,
        checked: tuple[ValidatedOptions, SingleJob] | None,
        reply: ReplyCallback,
    ) -> None:
        """Queues a request. Checked jobs with the same API key and options share a part."""
        frame = self.unsent[-1] if self.unsent else None
        if not frame or frame.requests >= FRAME_REQUESTS_MAX or frame.size >= FRAME_BYTES_TARGET:
            self.unsent.append(frame := _Frame(self._loop.time()))
            self._changed.set()
        frame.requests += 1
        frame.size += head.length
        if frame.requests == self._expected:
            self._changed.set()
        if checked is None:
            number = next(self._numbers)
            frame.parts[number] = Part(number, head, body), [reply]
            return
        plan, job = checked
        key = head.credential, head.key_ttl_s, plan
        if key not in frame.parts:
            frame.parts[key] = Part(next(self._numbers), head, body, plan.options, plan.notes), []
        part, replies = frame.parts[key]
        if head.length > part.head.length:
            part.head, part.body, part.sample = head, body, len(replies)
        part.jobs.append(job)
        part.sizes.append(head.length)
        replies.append(reply)

    def retire(self) -> None:
        """Passes the requests that have not been sent to the ordinary server."""
        self.is_retired = True
        while self.unsent:
            for _, replies in self.unsent.popleft().parts.values():
                for reply in replies:
                    self._loop.call_soon(reply, None)

    async def _run(self, session: aiohttp.ClientSession) -> None:
        raft = self._node.raft
        headers = ExpectedCluster(own_id(raft), own_generation(raft)).header()
        if token := Keyring.of(self._node).node_token():
            headers["Authorization"] = f"Bearer {token}"
        async with asyncio.timeout(CONNECT_SECONDS):
            socket = await session.ws_connect(
                self.url + frames.PATH,
                protocols=(merge_protocol(),),
                headers=headers,
                max_msg_size=0,  # An answer is at most a few times as large as its request.
                timeout=aiohttp.ClientWSTimeout(ws_close=SUPERSEDED_SECONDS),
            )
        sender = asyncio.create_task(self._send_frames(socket))
        sender.add_done_callback(lambda done: done.cancelled() or self.task.cancel())
        try:
            while (message := await socket.receive()).type is aiohttp.WSMsgType.BINARY:
                self._answer(frames.decode_answers(message.data))
                if self.is_retired and not self._sent:
                    break
        finally:
            sender.cancel()
            self._give_up()
            async with asyncio.timeout(SUPERSEDED_SECONDS):
                await socket.close()

    async def _send_frames(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        with contextlib.suppress(OSError):
            while True:
                frame = await self._next_frame()
                self._used_at, self._expected = self._loop.time(), 0
                for part, replies in frame.parts.values():
                    self._sent[part.number] = self._used_at, part.head.path, replies
                    if len(replies) == 1:
                        # The leader reads one request of each part anyway. A plan with a time in
                        # it is never shared, so that time comes from the leader's clock.
                        part.options, part.jobs = None, []
                await socket.send_bytes(frames.encode([part for part, _ in frame.parts.values()]))

    async def _next_frame(self) -> _Frame:
        """Waits until a frame should be sent. A request that finds the link idle leaves at once.
        Requests that arrive before its answer share the next frame."""
        while True:
            self._changed.clear()
            due_at = None
            if self.unsent:
                frame = self.unsent[0]
                due_at = frame.begun_at + GATHER_S
                is_complete = not self._sent and frame.requests >= self._expected
                if is_complete or len(self.unsent) > 1:
                    return self.unsent.popleft()
            try:
                async with asyncio.timeout_at(due_at):
                    await self._changed.wait()
            except TimeoutError:
                if self.unsent:
                    return self.unsent.popleft()

    def _answer(self, answers: Answers) -> None:
        if answers.is_busy:  # The leader saves most if frames stay as large as they have been.
            waiting = self.unsent[0].requests if self.unsent else 0
            self._expected = max(self._expected, waiting) + sum(map(len, answers.outcomes.values()))
        for number, outcomes in answers.outcomes.items():
            for reply, outcome in zip(self._sent.pop(number)[2], outcomes, strict=True):
                if isinstance(outcome, int):
                    body = b'{"ids":["%d"],"errors":[]}' % outcome
                    reply(json_response(b"201 Created", answers.headers, body))
                else:
                    reply(outcome)
        self._changed.set()
        if answers.is_ending:
            self.retire()

    def _check_progress(self) -> None:
        since = next((sent_at for sent_at, _, _ in self._sent.values()), self._used_at)
        if self._loop.time() - since >= frames.ANSWER_S:
            self.task.cancel()
        else:
            self._watch = self._loop.call_later(CHECK_INTERVAL_S, self._check_progress)

    def _on_ended(self, task: asyncio.Task[None]) -> None:
        self._give_up()
        if not task.cancelled() and (error := task.exception()) is not None:
            is_network = isinstance(error, aiohttp.ClientError | OSError)
            log.log(
                logging.DEBUG if is_network else logging.ERROR,
                "submissions cannot be merged for the leader at %s, and are forwarded one by one",
                self.url,
                exc_info=error,
            )

    def _give_up(self) -> None:
        """Replies to all requests that are left."""
        self._watch.cancel()
        self.retire()
        raft, sent, self._sent = self._node.raft, self._sent, {}
        common = common_headers(raft.applied_index, raft.leader_http)
        for _, path, replies in sent.values():
            status, headers, body = problem_parts(outcome_unknown(), path)
            for reply in replies:
                reply(http_response(status, headers, common, body))
