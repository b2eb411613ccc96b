"""Serves POST /v1/steps and the reads after wake-ups over the worker stream.

Both use the services of the HTTP routes, and the same permissions. If anything stands in the way,
the frame has no data, and the worker sends the HTTP request.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextvars import Context
from functools import partial

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.api.http.consistency import run_with_leader_proof
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL, Principal
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS, REPORT
from cluster.services.base.decoding import BodyDecoder, encode_json
from cluster.services.durable.steps import latest_news, save_steps
from quorate.wire.durable import MovesRequest
from quorate.wire.frames import Attempt, encode
from quorate.wire.frames.from_node import Answered, Woken
from quorate.wire.frames.from_worker import Moves

OPEN_REQUESTS_MAX = 16  # per connection
NEWS_BYTES_MAX = 512 << 10  # per frame; more would delay other frames

_decode_request = BodyDecoder(MovesRequest, optional=False).decode


class MoveFrames:
    """The frames `moves` and `woken` of one connection. `principal` returns the current rights of
    its API key, and `send_frame` sends a frame to the worker."""

    def __init__(
        self,
        node: NodeParts,
        principal: Callable[[], Principal | None],
        send_frame: Callable[[bytes], None],
    ) -> None:
        self._node = node
        self._principal = principal
        self._send_frame = send_frame
        self._requests: set[asyncio.Task[None]] = set()

    def take(self, frame: Moves) -> None:
        """Starts to save the moves. The connection is read meanwhile."""
        principal = self._principal()
        is_allowed = principal is not None and principal.may(REPORT) and principal.sees_payloads
        has_room = len(self._requests) < OPEN_REQUESTS_MAX
        fits = len(frame.body) <= self._node.settings.request_max_bytes
        if principal is None or not (is_allowed and has_room and fits and self._node.cells is None):
            self._send_frame(encode(Answered(frame.seq, b"")))
            return
        request = asyncio.create_task(self._answer(frame, principal))
        self._requests.add(request)
        request.add_done_callback(self._requests.discard)

    async def _answer(self, frame: Moves, principal: Principal) -> None:
        node = self._node
        PRINCIPAL.set(principal)
        try:
            save = partial(save_steps, node, _decode_request(frame.body, None))
            answer = await run_with_leader_proof(LeadershipProof(node.raft, node.proposer), save)
            body = decrypt_payload(node, encode_json(answer))
        except Exception:  # The HTTP request meets the error again, and reports it.
            body = b""
        self._send_frame(encode(Answered(frame.seq, body)))

    def send_woken(self, attempts: list[Attempt]) -> None:
        """Sends a wake-up with the new records. An attempt is listed once for each ended wait."""
        wakeups = Counter(attempts)
        news = Context().run(self._news, wakeups)
        self._send_frame(encode(Woken([*wakeups], news)))

    def _news(self, wakeups: Counter[Attempt]) -> dict[int, bytes]:
        node = self._node
        news = dict[int, bytes]()
        principal = self._principal()
        if principal is None or not principal.may(READ_QUEUE_PAYLOADS):
            return news
        PRINCIPAL.set(principal)
        bytes_left = NEWS_BYTES_MAX
        for (job_id, attempt), count in wakeups.items():
            try:
                if page := latest_news(node, job_id, attempt, count, bytes_left):
                    news[job_id] = decrypt_payload(node, encode_json(page))
                    bytes_left -= len(news[job_id])
            except DataKeyMissing, OSError:  # The worker's read reports it.
                continue
        return news
