"""Finds the API keys that are in force when this node's applied state may be out of date.

A node applies an entry only once it knows that the entry is committed. After a restart, or after
the leader has failed, the entry that turned access control on, or that added or revoked a key, can
therefore be in the node's log and not in its state. A node that answers a request by itself then
uses these sources, in this order:

1. The applied state, with the access commands from the rest of the log applied to a copy of it.
   Those commands may never commit. Honouring them is safe, because a leader has authorized each
   of them, and a new secret is sent to its owner only after the commit.
2. If the whole log shows no keys, but the log may be incomplete: the other members. The node does
   not answer if one of them requires keys, or if it has no way to tell.

A node that holds no data has nothing to protect, and an operator must be able to see why it has
none. It serves its diagnostics and stale reads unless a member requires keys. If it has an
`access_key_file`, it serves its diagnostics to the key in that file.

Nothing here runs on the leader, and a follower that is up to date skips it for reads.
"""

import asyncio
import secrets
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, SupportsBytes

import aiohttp
import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import Endpoint
from cluster.consensus import read_only_views as log_views
from cluster.machine import views
from cluster.machine.commands import decode_command, decode_raw_batch
from cluster.machine.effects import new_effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.access import views as access_views
from cluster.machine.reducers.registry import REDUCERS
from cluster.machine.state import State
from cluster.machine.stored.access.commands import (
    AddKey,
    OpenAccess,
    RevokeKey,
    RotateKey,
    SetSignOn,
)
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.access.tables import Keys, Openings, RevokedKeys, SignOns
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.cells.commands import CopyDirectory, JoinCells
from cluster.machine.stored.cells.tables import Cells, Identities, Placements
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.machine.stored.tenants.tables import TenantRecords
from cluster.raft_state import RaftState
from cluster.services.access.principals import SECRET_BYTES, Keyring
from cluster.services.base.errors import ProblemError
from cluster.startup.consensus_settings import api_url
from quorate.wire import decoders

# Every command that turns access control on or changes a key or a sign-on, and the tables that a
# keyring reads.
COMMANDS = (
    OpenAccess,
    AddKey,
    RotateKey,
    RevokeKey,
    DropTenant,
    JoinCells,
    CopyDirectory,
    SetSignOn,
)
TABLES: tuple[Any, ...] = (
    Openings,
    Keys,
    RevokedKeys,
    Identities,
    Cells,
    Placements,
    SignOns,
    TenantRecords,
)
TAGS = frozenset(each.__struct_config__.tag for each in (*COMMANDS, Signed))
INLINE_BYTES_MAX = 256 << 10  # A longer part of the log is searched in a thread.
ASK_SECONDS = 2.0
ANSWERS_KEPT_SECONDS = 1.0  # Requests without a key must not multiply the traffic between nodes.
# A node with an empty log has only its own settings to show in these routes.
STATUS_PATHS = ("/v1/cluster", "/metrics")
# The routes that show why no cluster forms. `quorate debug bundle` collects them.
DIAGNOSTIC_PATHS = (
    *STATUS_PATHS,
    "/v1/debug",
    "/v1/cluster/members",
    "/v1/cluster/clock",
    "/v1/stats",
    "/readyz",
)


class _Tagged(msgspec.Struct, array_like=True):
    tag: int


class _Access(msgspec.Struct):
    enabled: bool


class AccessLogEntry(NamedTuple):
    """An access command, with the index and the time of its log entry."""

    at_index: int
    now_ms: int
    command: Any


_decode_tag = decoders.msgpack_decoder(_Tagged).decode


def changes_in(
    entries: Sequence[tuple[int, SupportsBytes]], epoch: int
) -> tuple[list[AccessLogEntry], int]:
    """Returns the access commands in these entries, and the epoch after them. Like the state
    machine, it skips entries that are malformed or come from a deposed leader."""
    found: list[AccessLogEntry] = []
    for index, entry in entries:
        try:
            batch = decode_raw_batch(bytes(entry))
        except msgspec.MsgspecError, RecursionError:
            continue
        if batch.epoch >= epoch:
            epoch = batch.epoch
            found += (
                AccessLogEntry(index, batch.now_ms, each)
                for each in _access_commands(batch.commands)
            )
    return found, epoch


def _access_commands(commands: list[msgspec.Raw]) -> Iterator[object]:
    for raw in commands:
        try:
            if _decode_tag(raw).tag not in TAGS:
                continue
        except msgspec.MsgspecError, RecursionError:
            continue
        command = decode_command(raw)
        if isinstance(command, Signed):
            command = decode_command(msgspec.Raw(command.command))
        if isinstance(command, COMMANDS):
            yield command


def with_changes(applied: State, changes: Sequence[AccessLogEntry]) -> State:
    """Returns a state that has only the access tables of `applied`, with `changes` applied."""
    state = State()
    state.level, state.now_ms = HIGHEST_LEVEL, applied.now_ms
    for kind in TABLES:
        state.tables[kind].load(applied.tables[kind].rows())
    for _, now_ms, command in changes:
        state.now_ms = max(state.now_ms, now_ms)
        if isinstance(command, DropTenant):
            keys = views.keys(state)
            for key in [key for key in keys.rows() if key.tenant == command.tenant]:
                keys.drop(key.id)
            state.tables[SignOns].drop_grants(command.tenant)
        else:
            REDUCERS[type(command)](state, command, new_effects())
    return state


class _UntilCurrent:
    """Supplies the state in which API keys are looked up: a provisional state until the node is up
    to date, and the applied state afterwards. A stream that was opened in the meantime then notices
    later revocations.
    """

    def __init__(self, raft: RaftState, provisional: State) -> None:
        self._raft = raft
        self._provisional: State | None = provisional

    @property
    def state(self) -> State:
        if self._provisional is not None and log_views.is_replica_current(self._raft.consensus):
            self._provisional = None
        return self._provisional or self._raft.state


class _WhileEmpty(NamedTuple):
    """Supplies the state in which API keys are looked up: a provisional state until the node has
    data, and the applied state afterwards.
    """

    raft: RaftState
    provisional: State

    @property
    def state(self) -> State:
        return self.provisional if log_views.is_empty(self.raft.consensus) else self.raft.state


class UnappliedKeys:
    """Determines which API keys are valid while this node has not applied its whole log.
    `recovery_key` is the key from `access_recovery_key_file`, for as long as the cluster has not
    stored it. `first_key` is the key from `access_key_file`.
    """

    def __init__(self, node: NodeParts, applied: Keyring) -> None:
        self.first_key: Key | None = None
        self.recovery_key: Key | None = None
        self._node = node
        self._raft = node.raft
        self._applied = applied
        self._search_lock = asyncio.Lock()
        self._changes: list[AccessLogEntry] = []
        self._searched = 0, 0  # The index and the term of the last entry that was searched.
        self._epoch = 0
        self._provisional: tuple[object, State] | None = None  # With what it was built from.
        self._query_lock = asyncio.Lock()
        self._answers: dict[str, bool] = {}
        self._last_query: tuple[frozenset[str], float] = frozenset(), 0.0  # Whom, and when.

    def holds_nothing(self) -> bool:
        """Returns whether this node's log, state and job history are all empty."""
        return log_views.is_empty(self._raft.consensus) and not self._node.history.was_used

    def first_keyring(self, endpoint: Endpoint) -> Keyring | None:
        """Returns a keyring with only the key from `access_key_file`, if this node holds nothing
        and the endpoint is a diagnostic one. The file is ignored once the node has any data."""
        if self.first_key is None or not _is_diagnostic(endpoint) or not self.holds_nothing():
            return None
        applied = self._raft.state
        opened = OpenAccess(self.first_key, secrets.token_bytes(SECRET_BYTES))
        provisional = with_changes(applied, [AccessLogEntry(0, applied.now_ms, opened)])
        return self._applied.with_state(_WhileEmpty(self._raft, provisional))

    async def keyring(self) -> Keyring:
        """Returns the keys as of the end of this node's log."""
        changes = await self._unapplied_changes()
        raft, applied = self._raft, self._raft.state
        has_leader = raft.leader_id != raft.node_id and log_views.has_leader_contact(raft.consensus)
        if self.recovery_key is not None and not has_leader:
            changes = [
                *changes,
                AccessLogEntry(0, applied.now_ms, AddKey(self.recovery_key)),
            ]
        if not changes:
            return self._applied
        sign_ons = [*access_views.sign_ons(applied).rows()]
        keys_version = views.keys(applied).cache_token
        source = keys_version, views.access_activation(applied), sign_ons, changes
        if self._provisional is None or self._provisional[0] != source:
            self._provisional = source, with_changes(applied, changes)
        return self._applied.with_state(_UntilCurrent(raft, self._provisional[1]))

    async def _unapplied_changes(self) -> list[AccessLogEntry]:
        """Returns the access commands after the applied index. Each entry is searched only once,
        unless the log is truncated."""
        consensus = self._raft.consensus
        async with self._search_lock:
            index, term = self._searched
            if index <= consensus.applied_index or log_views.term_at(consensus, index) != term:
                index, self._changes = consensus.applied_index, []
                self._epoch = self._raft.state.epoch
                self._searched = 0, 0
            tail = log_views.log_tail(consensus, index)
            if tail.size > INLINE_BYTES_MAX:
                found, epoch = await asyncio.to_thread(changes_in, tail.entries, self._epoch)
            else:
                found, epoch = changes_in(tail.entries, self._epoch)
            applied = consensus.applied_index
            self._changes = [each for each in (*self._changes, *found) if each.at_index > applied]
            self._searched, self._epoch = (tail.last_index, tail.last_term), epoch
            return self._changes

    async def require_known_off(self, session: aiohttp.ClientSession, endpoint: Endpoint) -> None:
        """Raises not_ready if the cluster may require keys although this node's log has none."""
        raft, consensus = self._raft, self._raft.consensus
        if not log_views.may_lack_entries(consensus):
            return
        members, leader = log_views.connected_peers(consensus), raft.leader_id
        if leader is not None and leader in members and log_views.has_leader_contact(consensus):
            answers = await self._recent_answers(session, {leader: members[leader]})
            _require_all_off(answers)
            if answers or not log_views.may_lack_entries(consensus):
                return
            if raft.leader_id == leader and log_views.has_leader_contact(consensus):
                raise _access_unknown_error(
                    "it is behind, and cannot reach the leader's HTTP address"
                )
            members = log_views.connected_peers(consensus)
        _require_all_off(await self._recent_answers(session, members))
        # The other local routes stream, or read files that a wiped node may still have.
        if self.holds_nothing() and (_is_diagnostic(endpoint) or not endpoint.local):
            return
        if consensus.members().find(raft.node_id) is None:
            raise _access_unknown_error("it has not joined the cluster yet")
        if log_views.is_empty(consensus) and endpoint.path not in STATUS_PATHS:
            raise _access_unknown_error("its log is empty and it has no leader")

    async def require_off_everywhere(self, session: aiohttp.ClientSession) -> None:
        """Raises not_ready if the log of this node, or of any member that answers now, has keys."""
        answers = await _query_members(session, log_views.connected_peers(self._raft.consensus))
        _require_all_off(answers)
        if (await self.keyring()).is_on:
            raise keys_changed_error()

    async def _recent_answers(
        self, session: aiohttp.ClientSession, members: Mapping[str, Mapping[str, str]]
    ) -> dict[str, bool]:
        loop = asyncio.get_running_loop()
        async with self._query_lock:
            queried_members, queried_s = self._last_query
            if queried_members != members.keys() or loop.time() - queried_s > ANSWERS_KEPT_SECONDS:
                self._answers = await _query_members(session, members)
                self._last_query = frozenset(members), loop.time()
            return self._answers


def _is_diagnostic(endpoint: Endpoint) -> bool:
    return endpoint.method == "GET" and endpoint.path in DIAGNOSTIC_PATHS


async def _query_members(
    session: aiohttp.ClientSession, members: Mapping[str, Mapping[str, str]]
) -> dict[str, bool]:
    """Returns, for each member that answers in time, whether it requires keys."""
    answers = await asyncio.gather(
        *(_requires_keys(session, api_url(meta)) for meta in members.values())
    )
    return {
        member: is_on for member, is_on in zip(members, answers, strict=True) if is_on is not None
    }


async def _requires_keys(session: aiohttp.ClientSession, url: str) -> bool | None:
    try:
        async with (
            asyncio.timeout(ASK_SECONDS),
            session.get(f"{url}/v1/access?consistency=stale", allow_redirects=False) as answer,
        ):
            return decoders.decode(await answer.read(), type=_Access).enabled
    except aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError:
        return None


def _require_all_off(answers: Mapping[str, bool]) -> None:
    if any(answers.values()):
        raise ProblemError(
            "not_ready",
            "the cluster requires API keys, and this node cannot check them because it has not "
            "received them yet. Nothing was applied. Send the request to another member, or try "
            "again when this node has caught up",
        )


def _access_unknown_error(why: str) -> ProblemError:
    return ProblemError(
        "not_ready",
        f"this node does not know whether the cluster requires API keys, because {why}. Nothing "
        "was applied. Ask another member, or try again when this node has caught up",
    )


def keys_changed_error() -> ProblemError:
    return ProblemError(
        "not_ready",
        "this node learned of a change to the API keys while the request waited. Nothing was "
        "applied. Send the request again",
    )
