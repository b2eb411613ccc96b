"""Who asks: what a request shows for itself, turned into what it may do.

A known key costs one look into a dictionary, which is emptied by every change of the keys.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Collection, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple, Self

from cluster.actors.services import Services
from cluster.api.access.rights import ROLES, Need, Right
from cluster.machine import views
from cluster.machine.access.keys import Key
from cluster.machine.access.roles import Role
from cluster.machine.queues import SomeQueues

if TYPE_CHECKING:
    from cluster.clock import Clock
    from cluster.raft_state import RaftState

KEY_HEADER = "X-Quorate-Key"  # where Authorization belongs to a proxy
KEY_HEADERS = ("Authorization", KEY_HEADER)
KEY_PREFIX, NODE_PREFIX = "qrt_", "qrn_"
SECRET_BYTES = 32
REMEMBERED_MAX = 10_000
FOR_EVER_MS = 1 << 62


class Principal(NamedTuple):
    """Who has shown himself, and until when that is good. `queues`: none means all; `team-a.*`
    means all that begin like this."""

    id: str
    name: str
    role: str
    rights: frozenset[Right]
    sees_payloads: bool = True
    queues: frozenset[str] = frozenset()
    until_ms: int = FOR_EVER_MS
    beginnings: tuple[str, ...] = ()  # of queues, as `queues` has them
    tenant: str = ""
    prefix: str = ""  # what all names of the tenant begin with, and nobody there sees
    label: str = ""  # for people who read it later, when the key may be gone
    signature: str = ""  # the same for the audit trail, which says the tenant as well
    counted_as: str = ""  # whose submissions these are: somebody may have signed on several times

    def sees(self, queue: str) -> bool:
        return not self.queues or queue in self.queues or queue.startswith(self.beginnings)

    def seen_names(self) -> tuple[Collection[str], Collection[str]]:
        """The queues that `sees` tells: what their names begin with, and single names."""
        return (self.beginnings, self.queues) if self.queues else (("",), ())

    @property
    def seen(self) -> SomeQueues | None:
        """Where not all are: as lists and their indexes ask for them."""
        names = frozenset(queue for queue in self.queues if not queue.endswith("*"))
        return SomeQueues(names, self.beginnings) if self.queues else None

    def may(self, need: Need) -> bool:
        return (
            not self.rights.isdisjoint(need.rights)
            and (self.sees_payloads or not need.payloads)
            and (need.by_queue or not self.queues or (need.by_tenant and self.has_tenant))
        )

    @property
    def has_tenant(self) -> bool:
        """Whether all of a tenant is this one's to look after."""
        return bool(self.tenant) and f"{self.prefix}*" in self.queues


# Everybody, where access control is off.
ANYBODY = Principal("", "", "", ROLES["admin"])
STRANGER = Principal("", "", "", frozenset())
WHO: ContextVar[Principal] = ContextVar("who", default=ANYBODY)


class Secret(NamedTuple):
    """A new key: what its owner is told, once, and what the cluster keeps."""

    text: str
    digest: bytes


def new_secret(key_id: str) -> Secret:
    secret = secrets.token_hex(SECRET_BYTES)
    return Secret(f"{KEY_PREFIX}{key_id}_{secret}", digest_of(secret))


def prefix_of(tenant: str) -> str:
    return f"{tenant}." if tenant else ""


def signature_of(key: Key) -> str:
    """What stands in the audit trail for whom this key belongs to."""
    return f"{key.name} ({prefix_of(key.tenant)}{key.id})"


def new_key_id() -> str:
    return secrets.token_hex(6)


def digest_of(secret: str) -> bytes:
    """A fast hash: 256 random bits cannot be guessed, whatever a guess costs."""
    return hashlib.sha256(secret.encode()).digest()


def credential_in(headers: Mapping[str, str]) -> str:
    """The key that a request shows; "" if it shows none. What else stands in Authorization is for
    somebody on the way here."""
    kind, _, rest = headers.get("Authorization", "").partition(" ")
    if kind.lower() == "bearer" and (given := rest.strip()).startswith((KEY_PREFIX, NODE_PREFIX)):
        return given
    return headers.get(KEY_HEADER, "").strip()


class Keyring:
    """The keys as this node's replica knows them."""

    def __init__(
        self, raft: RaftState, clock: Clock, cluster_secret: str | None, *, is_closed: bool = False
    ) -> None:
        """`is_closed`: keys are asked for although the cluster has none yet."""
        self._is_closed = is_closed
        self._raft = raft
        self._clock = clock
        self._cluster_secret = (cluster_secret or "").encode()
        self._known: dict[str, Principal] = {}
        self._mark: object = None

    @classmethod
    def of(cls, services: Services) -> Self:
        settings = services.settings
        is_closed = settings.access_key_file is not None
        return cls(services.raft, services.clock, settings.cluster_secret, is_closed=is_closed)

    @property
    def is_on(self) -> bool:
        return self._is_closed or views.opening(self._raft.state) is not None

    @property
    def awaits_first(self) -> bool:
        """Keys are asked for, and the first one is not in the log yet."""
        return self._is_closed and views.opening(self._raft.state) is None

    def find(self, credential: str, *, or_ended: bool = False) -> Principal | None:
        """Who shows this key; None if it is none, or none any more. `or_ended`: also who showed it
        too late, as long as it is not revoked."""
        mark = views.keys(self._raft.state).mark
        if mark is not self._mark:
            self._known.clear()
            self._mark = mark
        found = self._known.get(credential)
        if found is None:
            found = self._identify(credential)
            if found is None:
                return None
            if len(self._known) >= REMEMBERED_MAX:
                self._known.clear()
            self._known[credential] = found
        if found.until_ms == FOR_EVER_MS or or_ended:  # so it is with most
            return found
        return found if self._clock.now_ms() < found.until_ms else None

    def holder(self, credential: str) -> Principal | None:
        """The principal of a request that shows this key, or no key; None for an unknown key."""
        if not self.is_on:
            return ANYBODY
        return self.find(credential) if credential else self.guest()

    def submitter(self, credential: str) -> Principal | None:
        """Who may submit jobs with what he shows, if that is clear without the ordinary server."""
        who = self.holder(credential)
        if who is None or "submit" not in who.rights or not who.sees_payloads:
            return None  # answers with less in them are made there
        return who

    def has_ended(self, who: Principal) -> bool:
        return who.until_ms != FOR_EVER_MS and self._clock.now_ms() >= who.until_ms

    def connected(self, credential: str) -> Principal:
        """What became of who opened a connection with this: he may have ended meanwhile."""
        if not credential or not self.is_on:
            return self.guest(or_ended=True)
        return self.find(credential, or_ended=True) or STRANGER

    def guest(self, *, or_ended: bool = False) -> Principal:
        """Who shows no key: for a while after access control was switched on, a worker."""
        opening = views.opening(self._raft.state)
        if opening is None:
            return STRANGER if self._is_closed else ANYBODY
        has_begun = or_ended and opening.grace_until_ms
        if not has_begun and self._clock.now_ms() >= opening.grace_until_ms:
            return STRANGER
        return Principal(
            "", "without a key", "worker", ROLES["worker"], until_ms=opening.grace_until_ms
        )

    def node_token(self) -> str | None:
        """By which nodes know each other; None while access control is off."""
        opening = views.opening(self._raft.state)
        if opening is None:
            return None
        key = opening.node_secret + self._cluster_secret
        return NODE_PREFIX + hmac.new(key, b"quorate nodes", "sha256").hexdigest()

    def _identify(self, credential: str) -> Principal | None:
        if credential.startswith(NODE_PREFIX):
            token = self.node_token()
            if token is not None and hmac.compare_digest(token.encode(), credential.encode()):
                return Principal("", "a node", "", frozenset(("node",)))
            return None
        row = self._row(credential)
        until_ms = 0 if row is None else _until_ms(row, credential)
        if row is None or not until_ms:
            return None
        role: Role = row.role
        beginnings = tuple(queue[:-1] for queue in row.queues if queue.endswith("*"))
        return Principal(
            row.id, row.name, role, ROLES[role], row.sees_payloads, frozenset(row.queues), until_ms,
            beginnings, row.tenant, prefix_of(row.tenant), f"{row.name} ({row.id})",
            signature_of(row), f"{row.name} of {row.tenant}" if row.is_session else row.id,
        )  # fmt: skip

    def _row(self, credential: str) -> Key | None:
        key_id = credential.removeprefix(KEY_PREFIX).partition("_")[0]
        return views.keys(self._raft.state).find(key_id)


def _until_ms(row: Key, credential: str) -> int:
    """When this secret of the key ends; 0 if it is none of its secrets."""
    head, _, secret = credential.rpartition("_")
    if head != f"{KEY_PREFIX}{row.id}":
        return 0
    digest, ends_ms = digest_of(secret), row.expires_ms or FOR_EVER_MS
    if hmac.compare_digest(digest, row.digest):
        return ends_ms
    if row.old_digest and hmac.compare_digest(digest, row.old_digest):
        return min(ends_ms, row.old_until_ms)
    return 0
