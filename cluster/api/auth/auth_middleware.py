"""The middleware that authenticates and authorizes every request, on every node.

The leader checks forwarded requests again. Once a revocation has been acknowledged, the revoked key
therefore cannot write through any node. For requests that a node answers by itself while its state
may be out of date, see `api_keys_from_unapplied_log`.
"""

import asyncio
import hmac
import json
import logging
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn, TypeGuard, cast

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import IS_CHILD_OF_TENANT, SOURCE_TENANT
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.storage.room_gate import IS_FROM_JOB
from cluster.api.auth.api_keys_from_unapplied_log import UnappliedKeys, keys_changed_error
from cluster.api.auth.payload_redaction import without_payloads
from cluster.api.auth.sending_job import require_job, sending_job, source_tenant
from cluster.api.http.api_key_headers import request_api_key
from cluster.api.http.caller_address import CALLER_HEADER, caller_address
from cluster.api.http.consistency import read_barrier
from cluster.api.http.endpoint_framework import Endpoint, EndpointHandler
from cluster.api.http.errors import HeaderProblemError
from cluster.api.http.forwarding import SESSION
from cluster.consensus.read_only_views import is_replica_current
from cluster.machine import views
from cluster.machine.reducers.access import views as access_views
from cluster.machine.reducers.access.api_keys import has_had_key
from cluster.machine.state import State
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.jobs import lifecycle
from cluster.services.access.api_keys import already_enabled_error
from cluster.services.access.ended_keys import note_if_ended
from cluster.services.access.principals import (
    ANYBODY,
    PRINCIPAL,
    UNAUTHENTICATED,
    Keyring,
    Principal,
    for_job_of,
    hash_secret,
    is_token,
)
from cluster.services.access.queue_scope import require_schedule_access
from cluster.services.access.quota_enforcement import SubmissionQuotas
from cluster.services.access.role_permissions import RequiredPermission
from cluster.services.access.sending_job import IS_REPLAY, NAMED_PARENTS, SENDING_JOB
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import CredentialError, ProblemError
from quorate.wire.cluster import TENANT_HEADER, WARNINGS_HEADER
from quorate.wire.cluster_identity import FROM_JOB_HEADER, REPLAY_HEADER
from quorate.wire.parent_jobs import PARENT_HEADER

log = logging.getLogger("quorate.access")

FREE_GUESSES = 3  # A few typing errors are not treated as guessing.
PAUSE_FIRST_S, PAUSE_MAX_S = 0.25, 4.0
FAILURES_RESET_S = 300.0
ID_DIGITS = 18
TRACKED_ADDRESSES_MAX = 10_000
# The most requests with wrong keys that are delayed at one time. Further requests are refused
# immediately.
WAITING_MAX = 1_000
# The keys with which a request was checked, if that node is not the leader and answers by itself.
LOCAL_KEYRING = web.RequestKey("local_keyring", Keyring)


class WrongKeyThrottle:
    """Throttles requests with wrong keys, per client address. Requests with a valid key are never
    delayed, even from the same address."""

    def __init__(self, credential_type: str = "wrong keys") -> None:
        self.total = 0
        self._credential_type = credential_type
        self._waiting = 0
        # Maps an address to its number of failures and the time of the last failure.
        self._failures: OrderedDict[str, tuple[int, float]] = OrderedDict()

    async def record_failure(self, address: str) -> None:
        """Records a failed attempt from this address, and sleeps for its backoff."""
        self.total += 1
        now_s = asyncio.get_running_loop().time()
        count, last_s = self._failures.pop(address, (0, now_s))
        count = 1 if now_s - last_s > FAILURES_RESET_S else count + 1
        self._failures[address] = count, now_s
        if len(self._failures) > TRACKED_ADDRESSES_MAX:
            self._failures.popitem(last=False)
        if count == FREE_GUESSES + 1:
            log.warning(
                "many requests failed authentication (%s from %s): further attempts are slowed "
                "down and counted",
                self._credential_type,
                address,
            )
        if count <= FREE_GUESSES or self._waiting >= WAITING_MAX:
            return
        self._waiting += 1
        try:
            await asyncio.sleep(min(PAUSE_FIRST_S * 2 ** (count - FREE_GUESSES - 1), PAUSE_MAX_S))
        finally:
            self._waiting -= 1


class AuthMiddleware:
    """The middleware that checks a request's key against the route's `RequiredPermission` and sets
    `PRINCIPAL`."""

    def __init__(self, node: NodeParts, keyring: Keyring, submissions: SubmissionQuotas) -> None:
        self._node = node
        self._keyring = keyring
        self.unapplied = UnappliedKeys(node, keyring)
        self.worker_key: Key | None = None  # The key from `worker_key_file`.
        self._wrong_key_throttle = WrongKeyThrottle()
        self._keyless_throttle = WrongKeyThrottle("workers without a key")
        self._submissions = submissions
        node.metrics.add_gauges(lambda: {"quorate_access_refused": self._wrong_key_throttle.total})

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        endpoint_handler = getattr(request.match_info.handler, "__self__", None)
        keyring = self._keyring
        if not self._node.raft.is_leader and _is_checked_only_here(endpoint_handler, request):
            keyring = request[LOCAL_KEYRING] = await self._latest_keys(
                request, endpoint_handler.endpoint
            )
            if not keyring.is_on:
                handler = self._checked_afterwards(endpoint_handler.endpoint, handler)
        if not keyring.is_on or not isinstance(endpoint_handler, EndpointHandler):
            handler = _until_keys_are_on(keyring, endpoint_handler, handler)
            # Requests on one connection share a context.
            principal, _, handler = _from_worker(request, keyring, ANYBODY, handler)
            PRINCIPAL.set(principal)
            SIGNER.set("")
            return await handler(request)
        need = endpoint_handler.endpoint.need
        principal = await self._identify(request, need, keyring)
        if not need.is_open and not principal.may(need):
            await self._refuse(request, principal, need)
        principal, charged, handler = _from_worker(request, keyring, principal, handler)
        PRINCIPAL.set(principal)
        if (cells := self._node.cells) is not None:
            if (forwarded := await cells.forward(request, endpoint_handler, principal)) is not None:
                return cast(web.StreamResponse, forwarded)
            handler = cells.wrap_handler(endpoint_handler.endpoint, handler)
        if need.submits and self._node.raft.is_leader:
            size = None if "Content-Encoding" in request.headers else request.content_length
            size = len(await endpoint_handler.read(request)) if size is None else size
            self._submissions.count(self._node, charged, size)
        if principal.queues and (schedule_id := request.match_info.get("schedule_id")):
            require_schedule_access(self._node, with_tenant(schedule_id))
        # A worker's actions are recorded in its jobs, so they are not audited.
        is_work = need.rights == ("work",) or ("work" in need.rights and principal.role == "worker")
        SIGNER.set("" if is_work else principal.signature)
        if need.is_open:
            response = await self._run_open_route(request, handler)
        elif not is_long_lived(endpoint_handler.endpoint):
            response = await handler(request)
        else:
            with close_when_key_ends(keyring, request_api_key(request.headers), need, request):
                response = await handler(request)
        if not principal.sees_payloads and not need.is_open:
            return await without_payloads(response)
        return response

    def _init_refusal(self, keyring: Keyring) -> ProblemError:
        if keyring.awaits_first_key and self._node.settings.access_key_file is None:
            return ProblemError(
                "conflict",
                "other machines can reach this node, so it gives the first key to nobody: set "
                "access_key_file on all nodes, with a key from `quorate cluster keygen FOLDER`",
            )
        return already_enabled_error()

    async def _latest_keys(self, request: web.Request, endpoint: Endpoint) -> Keyring:
        """Returns the keys for a request that this node answers without the leader. Raises
        not_ready if the cluster may have keys that this node has not received."""
        if (first := self.unapplied.first_keyring(endpoint)) is not None:
            return first
        if request.method != "POST" and is_replica_current(self._node.raft.consensus):
            return self._keyring
        keyring = await self.unapplied.keyring()
        if keyring.is_on or endpoint.need.is_open:
            return keyring
        try:
            await self.unapplied.require_known_off(request.app[SESSION], endpoint)
        except ProblemError:
            if request_api_key(request.headers) and self._node.raft.leader_id is not None:
                with suppress(ProblemError):
                    await read_barrier(self._node)  # The keys may be on their way.
            if not (keyring := await self.unapplied.keyring()).is_on:
                raise
            return keyring
        return await self.unapplied.keyring()  # More entries may have arrived meanwhile.

    def _checked_afterwards(self, endpoint: Endpoint, handler: Handler) -> Handler:
        """Wraps the handler to check access again at its end, on a node that has no data yet. If
        the node has meanwhile received data that requires an API key, the response is withheld.
        """
        if endpoint.need.is_open or not self.unapplied.holds_nothing():
            return handler

        async def checked(request: web.Request) -> web.StreamResponse:
            response = await handler(request)
            if self.unapplied.holds_nothing() or response.prepared:
                return response
            if (await self._latest_keys(request, endpoint)).is_on:
                raise keys_changed_error()
            return response

        return checked

    async def check_again(self, request: web.Request) -> None:
        """Checks a request's key again, after this node has caught up or become the leader while
        the request waited. Raises ProblemError unless the caller still has the same rights."""
        endpoint_handler = getattr(request.match_info.handler, "__self__", None)
        if not self._keyring.is_on or not isinstance(endpoint_handler, EndpointHandler):
            return
        need = endpoint_handler.endpoint.need
        if need.is_open:
            return
        principal = await self._identify(request, need, self._keyring)
        if not principal.may(need):
            await self._refuse(request, principal, need)
        if _for_job(request, self._keyring, principal) != PRINCIPAL.get():
            raise keys_changed_error()

    async def _refuse(
        self, request: web.Request, principal: Principal, need: RequiredPermission
    ) -> NoReturn:
        if principal == UNAUTHENTICATED and "work" in need.rights:
            # A worker may retry immediately and forever.
            await self._keyless_throttle.record_failure(request.remote or "")
        raise _refusal(principal, need)

    async def _run_open_route(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Runs a route that needs no key. Sign-on takes its credential in the request instead of a
        header, so its failures are throttled here."""
        try:
            return await handler(request)
        except ProblemError as problem:
            if problem.code == "unauthorized":
                await self._wrong_key_throttle.record_failure(request.remote or "")
            raise

    async def _identify(
        self, request: web.Request, need: RequiredPermission, keyring: Keyring
    ) -> Principal:
        if need.needs_keys_off:
            raise self._init_refusal(keyring)
        credential = request_api_key(request.headers)
        if not credential:
            has_ended = need.reports and self._is_for_job_from_before_keys(request)
            return keyring.guest(or_ended=has_ended)
        principal = keyring.find(credential, or_ended=need.allows_expired)
        if (principal is None or principal.token_key is not None) and is_token(credential):
            return await self._identify_token(request, need, keyring, credential)
        if principal is None:
            address = caller_address(request, self._node.raft.state)
            note_if_ended(self._node, credential, address)
        if principal is None and need.is_open:
            if need.identifies_caller:  # The response would reveal whether a guess was right.
                await self._wrong_key_throttle.record_failure(request.remote or "")
            return UNAUTHENTICATED
        if principal is None:
            await self._catch_up_with_keys()
            principal = self._keyring.find(credential, or_ended=need.allows_expired)
        if principal is None and (cells := self._node.cells) and (problem := cells.unready()):
            raise problem  # The key may be newer than this cell's copy of the keys.
        if principal is None:
            self._require_keys_from_files(credential)
            await self._wrong_key_throttle.record_failure(request.remote or "")
            is_expired = self._keyring.find(credential, or_ended=True) is not None
            raise _invalid_key_error(
                is_expired=is_expired,
                signs_on=len(access_views.sign_ons(self._node.raft.state)) > 0,
            )
        sightings = self._node.key_sightings
        seen_as = credential, request.remote, request.headers.get(CALLER_HEADER)
        if principal.id and seen_as not in sightings.recent:
            address = caller_address(request, self._node.raft.state)
            sightings.note_use(principal.id, address, seen_as)
        return principal

    async def _identify_token(
        self, request: web.Request, need: RequiredPermission, keyring: Keyring, token: str
    ) -> Principal:
        if need.is_open and not need.identifies_caller:
            return UNAUTHENTICATED  # The token may be meant for a proxy or a webhook.
        if need.rights == ("work",):
            await self._keyless_throttle.record_failure(request.remote or "")
            raise _forbidden(
                "a worker needs an API key, because its jobs outlast a bearer token: create one "
                "with `quorate access create NAME --role worker`"
            )
        try:
            return await keyring.verify_token(token)
        except ProblemError as problem:
            if problem.code not in ("unauthorized", "forbidden"):
                raise
        if need.is_open:
            return UNAUTHENTICATED
        await self._catch_up_with_keys()  # The sign-on may be newer than this node's state.
        try:
            return await self._keyring.verify_token(token)
        except CredentialError:
            if (cells := self._node.cells) and (unready := cells.unready()):
                raise unready from None
            await self._wrong_key_throttle.record_failure(request.remote or "")
            raise

    def _require_keys_from_files(self, credential: str) -> None:
        """Raises not_ready if the leader has yet to add a key from a file that may be this one. A
        worker that starts together with the nodes then retries, instead of exiting."""
        if self._keyring.awaits_first_key:
            raise ProblemError(
                "not_ready", "this cluster has not stored its first key yet: try again shortly"
            )
        key = self.worker_key
        if key is None or has_had_key(self._node.raft.state, key.id):
            return
        if hmac.compare_digest(hash_secret(credential.rpartition("_")[2]), key.digest):
            raise ProblemError(
                "not_ready",
                "the leader has not added the key from worker_key_file yet: try again shortly, "
                "and check that all nodes have that setting",
            )

    async def _catch_up_with_keys(self) -> None:
        """Waits for the latest keys, because an unknown key may be newer than this node's state.
        Raises ProblemError if the node cannot catch up."""
        advice = "Check the key, ask another member, or try again when the cluster has a leader"
        if self.unapplied.first_key is not None and self.unapplied.holds_nothing():
            advice = (
                "Until this node has received the cluster's keys, it accepts only the key in its "
                "access_key_file, and only for its status, /metrics and /v1/debug"
            )
        await read_barrier(
            self._node,
            "this node cannot check this API key, because it does not know the key and cannot "
            f"fetch the latest keys: {{error}}. Nothing was applied. {advice}",
        )

    def _is_for_job_from_before_keys(self, request: web.Request) -> bool:
        """Returns whether the request concerns a job that was assigned before access control
        was enabled. A polling worker without a key may finish such a job."""
        state = self._node.raft.state
        activation = views.access_activation(state)
        if activation is None:
            return False
        job_ids: Iterable[int] = ()
        worker, job = (request.match_info.get(name, "") for name in ("worker_id", "job_id"))
        if job.isdecimal():
            job_ids = (int(job[:ID_DIGITS]),)
        elif worker[1:].isdecimal():
            view = views.worker(state, int(worker[1:ID_DIGITS]))
            job_ids = () if view is None else view.running
        found = (views.job(state, job_id) for job_id in job_ids)
        return any(
            view.state == lifecycle.RUNNING and view.started_ms <= activation.since_ms
            for view in found
            if view is not None
        )


AUTH_MIDDLEWARE = web.AppKey("guard", AuthMiddleware)


def access_state(request: web.Request, node: NodeParts) -> State:
    """Returns the state with whose keys this request was checked. Read only its access tables."""
    keyring = request.get(LOCAL_KEYRING)
    return node.raft.state if keyring is None else keyring.state


def _from_worker(
    request: web.Request, keyring: Keyring, key: Principal, handler: Handler
) -> tuple[Principal, Principal, Handler]:
    """Returns the principal of a request, the principal whose rate limit applies, and a handler
    that knows the sending job and reports its warnings. Raises ProblemError."""
    is_from_worker = TENANT_HEADER in request.headers
    job = sending_job(request, keyring.state, key) if is_from_worker else None
    IS_FROM_JOB.set(request.headers.get(FROM_JOB_HEADER) == "true")
    IS_REPLAY.set(request.headers.get(REPLAY_HEADER) == "true")
    NAMED_PARENTS.set(request.headers.get(PARENT_HEADER, ""))
    SOURCE_TENANT.set(source_tenant(request, key))
    IS_CHILD_OF_TENANT.set(is_from_worker)
    if not is_from_worker:
        return key, key, handler
    require_job(request, keyring.state, key)
    principal = _for_job(request, keyring, key)

    async def handle(request: web.Request) -> web.StreamResponse:
        token = SENDING_JOB.set(job)
        try:
            response = await handler(request)
        finally:
            SENDING_JOB.reset(token)
        if job and job.warnings and not response.prepared:
            response.headers[WARNINGS_HEADER] = json.dumps([text[:600] for text in job.warnings])
        return response

    return principal, job.acting if job else principal, handle


def _for_job(request: web.Request, keyring: Keyring, principal: Principal) -> Principal:
    """Lets a job's request act for the job's tenant, unless the route concerns the whole cluster.
    Raises ProblemError if the API key may use no queue of that tenant."""
    tenant, _, mode = request.headers.get(TENANT_HEADER, "").partition("; ")
    endpoint_handler = getattr(request.match_info.handler, "__self__", None)
    if not tenant or mode.startswith("no-job") or not isinstance(endpoint_handler, EndpointHandler):
        return principal
    need = endpoint_handler.endpoint.need
    if need.is_open or not (need.by_queue or need.by_tenant):
        return principal
    acting = for_job_of(keyring.state, principal, tenant)
    if not acting.may(need):
        raise _forbidden(
            f"This request acts for the tenant {acting.tenant}, because one of its jobs sent it, "
            "but the API key may use no queue of that tenant. Use a key that may, or send the "
            "request inside `with quorate.outside_tenant():`."
        )
    return acting


def _is_checked_only_here(
    endpoint_handler: object, request: web.Request
) -> TypeGuard[EndpointHandler]:
    """Returns whether only this node checks the request's API key, against a state that may be
    stale. The leader checks forwarded requests, and `check_again` checks linearizable reads. Routes
    whose response does not depend on the key give False.
    """
    if not isinstance(endpoint_handler, EndpointHandler):
        return False
    endpoint, need = endpoint_handler.endpoint, endpoint_handler.endpoint.need
    if need.is_open and not need.identifies_caller and endpoint.path != "/readyz":
        return False
    return endpoint.local or endpoint.consistency_of(request) == "stale"


def _until_keys_are_on(keyring: Keyring, endpoint_handler: object, handler: Handler) -> Handler:
    """Makes a stream or long poll end if this node learns that its caller needs a key."""
    if not isinstance(endpoint_handler, EndpointHandler):
        return handler
    need = endpoint_handler.endpoint.need
    if not is_long_lived(endpoint_handler.endpoint) or need.is_open:
        return handler

    async def watched(request: web.Request) -> web.StreamResponse:
        with close_when_key_ends(keyring, request_api_key(request.headers), need, request):
            return await handler(request)

    return watched


def _invalid_key_error(*, is_expired: bool, signs_on: bool) -> ProblemError:
    why = "this key has expired" if is_expired else "this key is not valid here"
    sign_on_hint = "sign on again with `quorate access login`, or " * signs_on
    return CredentialError(f"{why}: {sign_on_hint}ask an admin of the cluster for a new one")


def _refusal(principal: Principal, need: RequiredPermission) -> ProblemError:
    if principal == UNAUTHENTICATED:
        return CredentialError(
            "this cluster requires an API key: set QUORATE_KEY, or send the key as "
            "Authorization: Bearer"
        )
    if principal.rights.isdisjoint(need.rights):
        caller = f"the role {principal.role}" if principal.id else "a caller without a key"
        return _forbidden(f"{caller} may not do this. {need.text()}")
    if need.payloads and not principal.sees_payloads:
        return _forbidden("this key may not see payloads, outputs and logs")
    if principal.has_tenant:
        return _forbidden("this request concerns all tenants: use a key that belongs to no tenant")
    scope = "with `--tenant` and without `--queues`, or with neither"
    if not need.by_tenant:
        scope = "without `--tenant` and `--queues`"
    return _forbidden(
        "this key is for some queues only, and this request also concerns other queues. "
        f"Use a key made {scope}"
    )


def _forbidden(detail: str) -> ProblemError:
    headers = {"WWW-Authenticate": 'Bearer error="insufficient_scope"'}
    return HeaderProblemError("forbidden", detail, headers=headers)


# -- expired key disconnect ------------------------------------------------------------------------
# Closes streams and long polls when their API key expires or is revoked. The authentication
# middleware checks a request only at its start, and such a request may last for minutes.

CHECK_INTERVAL_S = 0.5


def is_long_lived(endpoint: Endpoint) -> bool:
    """Returns whether requests to this endpoint must be closed when their key ends. Writes run to
    completion. Worker streams check their key themselves, because running jobs outlive the key."""
    return endpoint.cancels_on_disconnect or (endpoint.method == "GET" and not endpoint.upgrade)


@contextmanager
def close_when_key_ends(
    keyring: Keyring, credential: str, need: RequiredPermission, request: web.Request
) -> Iterator[None]:
    """Closes the request's connection as soon as its key no longer permits the request. The client
    learns the reason when it retries."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check_key() -> None:
        nonlocal timer
        principal = keyring.principal_for(credential)
        if principal is not None and principal.may(need):
            timer = loop.call_later(CHECK_INTERVAL_S, check_key)
        elif request.transport is not None:
            request.transport.close()

    timer = loop.call_later(CHECK_INTERVAL_S, check_key)
    try:
        yield
    finally:
        timer.cancel()
