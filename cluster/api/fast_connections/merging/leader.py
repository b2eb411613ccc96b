"""The leader's side: GET /v1/cluster/submissions, one WebSocket for each follower.

The leader's checks run once for each part of a frame, instead of once for each job. If a part does
not pass as a whole, as when only some of its jobs fit a quota, all its requests are declined.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial

import msgspec
from aiohttp import WSMsgType, web

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.actors.proposals.submission_merging import SingleOutcomes
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.fast_connections.fast_submission import store_keys
from cluster.api.fast_connections.merging import frames
from cluster.api.fast_connections.merging.frames import Answers, Outcome, Part
from cluster.api.fast_connections.validated_options_cache import ValidatedOptions
from cluster.api.http.api_key_headers import request_api_key
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.minimal_http import common_headers
from cluster.machine.base.command_results import Submitted
from cluster.services.access.principals import PRINCIPAL, Keyring, Principal
from cluster.services.access.role_permissions import NODE
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query
from cluster.services.jobs.admission import admission_error, quotas_of
from cluster.startup.consensus_settings import merge_protocol
lazy from cluster.api.fast_connections.fast_connection_acceptor import Acceptor

routes = Routes("cluster", cells=Cells.NODE)

UNSENT_PARTS_MAX = 100_000  # A follower that leaves this many answers unread is disconnected.
CLOSE_S = 0.25


@routes.add(
    "GET",
    frames.PATH,
    "Open a stream of merged submissions (WebSocket, called by followers)",
    need=NODE,
    status=101,
    local=True,
    upgrade=True,
    problems=("upgrade_required",),
)
async def submission_stream(call: ApiRequest[None, Query]) -> web.StreamResponse:
    socket = web.WebSocketResponse(
        protocols=(merge_protocol(),),
        max_msg_size=frames.FRAME_BYTES_MAX,
        compress=False,
        timeout=CLOSE_S,
        receive_timeout=2 * frames.ANSWER_S,
    )
    receiver = call.node.singletons.get(MergeReceiver)
    if receiver is None or socket.can_prepare(call.request).protocol is None:
        raise ProblemError(
            "upgrade_required",
            "this address accepts only a WebSocket connection from a node of the same release",
        )
    await socket.prepare(call.request)
    await receiver.serve(socket, call.request)
    return socket


class MergeReceiver:
    """Serves the streams of all followers."""

    def __init__(self, node: NodeParts, acceptor: Acceptor) -> None:
        self._node, self._acceptor = node, acceptor
        self._streams: set[_Stream] = set()
        self._is_draining = False
        self.merged_total = 0
        node.metrics.add_gauges(lambda: {"quorate_submissions_merged": self.merged_total})

    async def serve(self, socket: web.WebSocketResponse, request: web.Request) -> None:
        if self._is_draining:
            return
        stream = _Stream(self._node, self._acceptor, socket, self)
        self._streams.add(stream)
        try:
            await stream.run(request_api_key(request.headers), request.host)
        finally:
            self._streams.discard(stream)

    def drain(self) -> None:
        """Asks the followers to hang up as soon as they have all their answers."""
        self._is_draining = True
        for stream in self._streams:
            stream.end()

    async def close(self) -> None:
        """Closes the streams of the followers that do not hang up in a moment."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                while self._streams:  # noqa: ASYNC110  (once in a node's life)
                    await asyncio.sleep(0.01)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await asyncio.gather(*(stream.socket.close() for stream in self._streams))


class _Stream:
    """Submits the parts that one follower sends, and answers each part exactly once."""

    def __init__(
        self,
        node: NodeParts,
        acceptor: Acceptor,
        socket: web.WebSocketResponse,
        receiver: MergeReceiver,
    ) -> None:
        self._node, self._acceptor, self._receiver = node, acceptor, receiver
        self.socket = socket
        self._keyring = Keyring.of(node)
        self._unsent: dict[int, list[Outcome]] = {}
        self._has_news = asyncio.Event()
        self._is_ending = False

    async def run(self, credential: str, host: str) -> None:
        SIGNER.set("")  # Each request has its own API key.
        sender = asyncio.create_task(self._send_answers())
        try:
            while len(self._unsent) < UNSENT_PARTS_MAX:
                if (message := await self.socket.receive()).type is not WSMsgType.BINARY:
                    break
                caller = self._keyring.principal_for(credential)
                if caller is None or not caller.may(NODE):  # API keys have been switched on.
                    self.end()
                slicer = TimeSlicer(self._node.clock, is_urgent=True)
                for part in frames.decode_parts(message.data):
                    self._start(part, host)
                    await slicer.step()
        except TimeoutError, msgspec.DecodeError:
            pass
        finally:
            sender.cancel()

    def end(self) -> None:
        self._is_ending = True
        self._has_news.set()

    def _start(self, part: Part, host: str) -> None:
        count = len(part.jobs) or 1
        self._acceptor.busy.add_merged(count)
        if self._is_ending or not self._node.raft.is_leader:
            is_started = False
        elif part.jobs:
            try:
                is_started = self._submit_checked(part)
            except Exception:
                is_started = False  # Nothing was submitted. The ordinary route reports the error.
        else:
            head = part.head._replace(host=host)  # The follower has checked the client's Host.
            is_started = self._acceptor.try_submit(
                head, part.body, lambda response: self._answer(part.number, [response])
            )
            self._receiver.merged_total += is_started
        if not is_started:
            self._answer(part.number, [None] * count)

    def _submit_checked(self, part: Part) -> bool:
        node, acceptor = self._node, self._acceptor
        if (principal := self._keyring.submitter(part.head.credential)) is None:
            return False
        PRINCIPAL.set(principal)
        if (plan := self._confirmed_plan(principal, part)) is None:
            return False
        positions = self._store_keys(principal, plan, part)
        count, queue = len(positions), plan.options.spec.queue
        if not count or node.room.is_full() or admission_error(node, queue, count):
            return False
        jobs = [*map(part.jobs.__getitem__, positions)]
        size = sum(map(part.sizes.__getitem__, positions))
        acceptor.rate_limits.require(node, principal, size, count)
        quotas = quotas_of(node, count, {queue: count})
        if not node.quota_reservations.try_reserve(quotas):
            return False
        try:
            on_done = partial(self._on_submitted, principal, part, positions, quotas)
            node.submissions.submit_each(plan.options, jobs, on_done)
        except BaseException:
            node.quota_reservations.end(quotas)
            raise
        acceptor.rate_limits.record_usage(principal, size, count)
        acceptor.submitted_total += count
        self._receiver.merged_total += count
        return True

    def _confirmed_plan(self, principal: Principal, part: Part) -> ValidatedOptions | None:
        """Returns the leader's plan for the part, unless the follower has derived another from an
        older state or from other settings."""
        checked = self._acceptor.options_cache.check(principal, part.head, part.body)
        if checked is None:
            return None
        plan, job = checked
        is_same = (plan.options, plan.notes, job) == (
            part.options,
            part.notes,
            part.jobs[part.sample],
        )
        if plan.shards is not None and not all(map(plan.shards.has, part.jobs)):
            return None
        return plan if is_same else None

    def _store_keys(
        self, principal: Principal, plan: ValidatedOptions, part: Part
    ) -> Sequence[int]:
        """Puts the jobs' keys into their stored form, and returns the positions of the jobs for
        which that is possible without the ordinary route."""
        node, cache = self._node, self._acceptor.options_cache
        if not plan.variants and store_keys(node, principal, plan.options, part.jobs):
            return range(len(part.jobs))
        return [
            position
            for position, job in enumerate(part.jobs)
            if not (plan.variants and cache.is_key_taken(plan, job.unique_key))
            and store_keys(node, principal, plan.options, (job,))
        ]

    def _on_submitted(
        self,
        principal: Principal,
        part: Part,
        positions: Sequence[int],
        quotas: Sequence[QuotaDemand],
        results: SingleOutcomes,
    ) -> None:
        self._node.quota_reservations.end(quotas)
        outcomes: list[Outcome] = [None] * len(part.jobs)
        each = [results] * len(positions) if isinstance(results, Exception) else results
        for position, result in zip(positions, each, strict=True):
            if type(result) is Submitted and result.count and not result.replayed:
                outcomes[position] = result.first
            else:  # For the batch route, `respond` calls back before it returns.
                head = part.head._replace(length=part.sizes[position])
                reply = partial(outcomes.__setitem__, position)
                self._acceptor.respond(principal, head, reply, result)
        self._answer(part.number, outcomes)

    def _answer(self, number: int, outcomes: list[Outcome]) -> None:
        self._has_news.set()
        self._acceptor.busy.merged_waiting -= len(outcomes)
        self._unsent[number] = outcomes

    async def _send_answers(self) -> None:
        raft, busy = self._node.raft, self._acceptor.busy
        with contextlib.suppress(OSError):
            while await self._has_news.wait():
                self._has_news.clear()
                outcomes, self._unsent = self._unsent, {}
                headers = common_headers(raft.applied_index, raft.leader_http) + busy.header
                answers = Answers(outcomes, headers, bool(busy.header), self._is_ending)
                await self.socket.send_bytes(frames.encode(answers))
