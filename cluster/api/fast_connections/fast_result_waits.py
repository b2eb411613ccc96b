"""Answers `GET /v1/jobs/{id}?wait=` on a fast connection, which is how `result()` waits.

The answer is that of `jobs.single_jobs.get_job`. A request that needs anything more, such as a
refusal or the history on disk, is left to the ordinary server.
"""

import asyncio
import logging

from cluster.actors.node_parts import NodeParts
from cluster.api.auth.auth_middleware import CHECK_INTERVAL_S
from cluster.api.auth.response_decryption import INLINE_BYTES_MAX
from cluster.api.fast_connections.fast_connection import ReplyCallback
from cluster.api.http.minimal_http import WaitRequest, common_headers, json_response
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL, Keyring, Principal
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.base.decoding import encode_json
from cluster.services.jobs.lookup_and_listing import DEFERRED_COMMIT_S, describe_job, find_in_memory

log = logging.getLogger("quorate.api")


class JobLongPolls:
    """The long polls for jobs on one listener. They share one timer, which checks every
    CHECK_INTERVAL_S that their API keys are still valid. Only a long poll that times out before the
    next check gets its own timer."""

    def __init__(self, node: NodeParts, keyring: Keyring) -> None:
        self._node = node
        self._keyring = keyring
        self._polls: dict[ReplyCallback, _LongPoll] = {}
        self._check_timer: asyncio.TimerHandle | None = None
        self.answered_total = 0

    def try_wait(self, request: WaitRequest, reply: ReplyCallback) -> bool:
        """Holds the request until the job finishes or the wait times out, and then calls `reply`.
        Returns False, without calling `reply`, if the ordinary server has to answer."""
        node, principal = self._node, self._authorized_reader(request.credential)
        if principal is None or not node.raft.is_leader:
            return False
        loop, job_id = asyncio.get_running_loop(), request.job_id
        if not request.seconds and node.registry.completions.defers_job(job_id):
            request = request._replace(seconds=DEFERRED_COMMIT_S)
        job = node.raft.state.tables.jobs.get(job_id) if request.seconds else None
        if job is None:  # The job is finished or unknown, or the client does not want to wait.
            loop.call_soon(self._respond_with_job, request, reply)
            return True
        if not principal.sees(job.spec_row.spec.queue):
            return False
        poll = self._polls[reply] = _LongPoll(self, request, reply, loop)
        node.waiters.watch(job_id, poll)  # Continues in `_LongPoll.set_result`.
        if self._check_timer is None:
            self._check_timer = loop.call_later(CHECK_INTERVAL_S, self._check_all)
        if request.seconds <= CHECK_INTERVAL_S:
            poll.start_timer()
        return True

    def forget(self, reply: ReplyCallback) -> None:
        """Stops tracking a request whose client has left or that is being answered."""
        poll = self._polls.pop(reply, None)
        if poll is not None:
            self._node.waiters.unwatch(poll.request.job_id, poll)
            if poll.timer is not None:
                poll.timer.cancel()

    def finish(self, poll: _LongPoll) -> None:
        """Answers with the job as it is now, unless the request is over already."""
        if self._polls.get(poll.reply) is poll:
            self.forget(poll.reply)
            self._respond_with_job(poll.request, poll.reply)

    def close(self) -> None:
        """Ends all waits early, so that their clients ask another node."""
        for poll in list(self._polls.values()):
            self.finish(poll)
        if self._check_timer is not None:
            self._check_timer.cancel()
            self._check_timer = None

    def _check_all(self) -> None:
        loop = asyncio.get_running_loop()
        self._check_timer = (
            loop.call_later(CHECK_INTERVAL_S, self._check_all) if self._polls else None
        )
        next_check_at = loop.time() + CHECK_INTERVAL_S
        for poll in list(self._polls.values()):
            if self._authorized_reader(poll.request.credential) is None:
                self.finish(poll)  # The ordinary server then refuses the key.
            elif poll.ends_at <= next_check_at and poll.timer is None:
                poll.start_timer()

    def _authorized_reader(self, credential: str) -> Principal | None:
        principal = self._keyring.principal_for(credential)
        if principal is None or principal.is_foreign:
            return None
        if (cells := self._node.cells) is not None and not cells.is_ready:
            return None
        return principal if principal.sees_payloads and principal.may(READ_QUEUE) else None

    def _respond_with_job(self, request: WaitRequest, reply: ReplyCallback) -> None:
        try:
            rendered = self._render(request)
        except Exception:
            log.debug(
                "the fast path cannot render job %d, so the regular HTTP handler answers",
                request.job_id,
                exc_info=True,
            )
            rendered = None
        reply(rendered)

    def _render(self, request: WaitRequest) -> bytes | None:
        node, principal = self._node, self._authorized_reader(request.credential)
        view = find_in_memory(node, request.job_id)
        if (
            principal is None
            or view is None
            or not principal.sees(view.spec.queue)
            or _is_large(view)
        ):
            return None
        PRINCIPAL.set(principal)
        body = decrypt_payload(node, encode_json(describe_job(node, view)))
        raft = node.raft
        headers = common_headers(raft.applied_index, raft.leader_http)
        if version := wait_reasons.version(raft.state, request.job_id):
            headers += f'ETag: "{version}"\r\n'.encode()
        node.metrics.count_read("leader")
        self.answered_total += 1
        return json_response(b"200 OK", headers, body)


def _is_large(view: JobView) -> bool:
    """Returns whether a finished job is too large for the fast path. An unfinished job never is,
    because the ordinary server would start the wait again."""
    size = len(view.payload) + len(view.output or b"")
    return size > INLINE_BYTES_MAX and lifecycle.is_finished(view.state)


class _LongPoll:
    """One waiting request. It has the methods of a future that `ResultWaiters` uses."""

    __slots__ = ("_loop", "_owner", "ends_at", "reply", "request", "timer")

    def __init__(
        self,
        owner: JobLongPolls,
        request: WaitRequest,
        reply: ReplyCallback,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._owner = owner
        self._loop = loop
        self.request = request
        self.reply = reply
        self.ends_at = loop.time() + request.seconds
        self.timer: asyncio.TimerHandle | None = None

    def start_timer(self) -> None:
        self.timer = self._loop.call_at(self.ends_at, self._owner.finish, self)

    def done(self) -> bool:
        return False

    def set_result(self, result: None, /) -> None:
        # Deferred by one loop iteration, because the history may not have the finished job yet.
        self._loop.call_soon(self._owner.finish, self)
