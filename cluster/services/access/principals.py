"""Turns a request's credential into a `Principal`, the caller's identity and rights.

A known key costs one dictionary lookup. That cache is cleared whenever any key changes.
"""

import hashlib
import hmac
import secrets
from collections.abc import Collection
from contextvars import ContextVar
from functools import cached_property, lru_cache
from typing import NamedTuple, Protocol, Self

from cluster.actors.expiring_keys import ExpiringKeys
from cluster.actors.node_parts import NodeParts, Singletons
from cluster.machine import views
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.tenants.views import has_tenants, is_tenant
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.cells import tables as cells_tables
from cluster.machine.stored.queues.rows import QueueSet
from cluster.services.access.role_permissions import ROLES, AccessRight, RequiredPermission
from cluster.services.base.errors import CredentialError
lazy from cluster.clock import Clock
lazy from cluster.machine.state import State
lazy from cluster.services.access.bearer_tokens import BearerTokens

KEY_PREFIX, NODE_PREFIX = "qrt_", "qrn_"
SECRET_BYTES = 32
CACHED_PRINCIPALS_MAX = 10_000
FOR_EVER_MS = 1 << 62
NO_QUEUE = frozenset(("",))  # An empty set would mean all queues.


class Principal(NamedTuple):
    """An authenticated caller, valid until `until_ms`. An empty `queues` means all queues, and
    `team-a.*` means all queues with that prefix."""

    id: str
    name: str
    role: str
    rights: frozenset[AccessRight]
    sees_payloads: bool = True
    queues: frozenset[str] = frozenset()
    until_ms: int = FOR_EVER_MS
    beginnings: tuple[str, ...] = ()  # The prefixes of the wildcard entries in `queues`.
    tenant: str = ""
    prefix: str = ""  # The prefix of all the tenant's names. The tenant never sees it.
    label: str = ""  # A readable name for records that outlive the key.
    signature: str = ""  # The name for the audit log, which includes the tenant.
    quota_identity: str = (
        ""  # The identity for submission quotas. All sessions of one person share it.
    )
    cell: str = ""  # The cell that serves this caller, if the cluster has cells.
    is_pinned: bool = False  # The caller chose the cell, by ending its key with `@cell`.
    is_foreign: bool = False  # Its requests need the router, so they must not take a fast path.
    # In a request that a job sends for its tenant, the API key's own principal, without a tenant.
    shared_key: Principal | None = None
    token_key: Key | None = None  # The key for which a bearer token stands. It is not stored.

    def sees(self, queue: str) -> bool:
        return not self.queues or queue in self.queues or queue.startswith(self.beginnings)

    def visible_names(self) -> tuple[Collection[str], Collection[str]]:
        """Returns the queues that this caller may use, as name prefixes and exact names."""
        return (self.beginnings, self.queues) if self.queues else (("",), ())

    @property
    def visible_queues(self) -> QueueSet | None:
        """The visible queues as a filter for lists and indexes, or None if all are visible."""
        names = frozenset(queue for queue in self.queues if not queue.endswith("*"))
        return QueueSet(names, self.beginnings) if self.queues else None

    def may(self, need: RequiredPermission) -> bool:
        return (
            not self.rights.isdisjoint(need.rights)
            and (self.sees_payloads or not need.payloads)
            and (need.by_queue or not self.queues or (need.by_tenant and self.has_tenant))
        )

    @property
    def has_tenant(self) -> bool:
        """Whether this key covers all queues of a tenant, and the tenant's other resources."""
        if self.shared_key is not None:
            return not self.shared_key.queues  # Acting for a tenant never adds a right.
        return bool(self.tenant) and f"{self.prefix}*" in self.queues


# ANYBODY is every caller while access control is off. UNAUTHENTICATED is a caller without a valid
# key.
ANYBODY = Principal("", "", "", ROLES["admin"])
UNAUTHENTICATED = Principal("", "", "", frozenset())
# A worker whose jobs started before access control was enabled. It has no key, and counts as one
# whose key has expired.
FINISHING_WORKER = Principal("", "without a key", "worker", ROLES["worker"], until_ms=0)
PRINCIPAL: ContextVar[Principal] = ContextVar("who", default=ANYBODY)


class ApiKeySecret(NamedTuple):
    """A new key's secret: the text that its owner gets once, and the digest that is stored."""

    text: str
    digest: bytes


def new_secret(key_id: str) -> ApiKeySecret:
    secret = secrets.token_hex(SECRET_BYTES)
    return ApiKeySecret(f"{KEY_PREFIX}{key_id}_{secret}", hash_secret(secret))


def prefix_for_tenant(tenant: str) -> str:
    return f"{tenant}." if tenant else ""


def rights_of(key: Key) -> frozenset[AccessRight]:
    return ROLES[key.role] | {"answer"} if key.may_answer else ROLES[key.role]


def label_of(key: Key) -> str:
    """Returns the name under which jobs record this key as their creator."""
    return f"{key.name} ({key.id})"


def audit_name_of(key: Key) -> str:
    """Returns the name under which the audit log records this key."""
    return f"{key.name} ({prefix_for_tenant(key.tenant)}{key.id})"


def new_key_id() -> str:
    return secrets.token_hex(6)


def is_token(credential: str) -> bool:
    """Returns whether the credential has the three parts of a JWT. An API key has no dot."""
    return credential.count(".") == 2


def key_id_of(credential: str) -> str:
    """Returns the id that a credential claims. It may be anything."""
    return credential.removeprefix(KEY_PREFIX).partition("_")[0]


def hash_secret(secret: str) -> bytes:
    """Hashes a key's secret. A fast hash is enough, because 256 random bits cannot be guessed."""
    return hashlib.sha256(secret.encode()).digest()


def within_tenant(principal: Principal, tenant: str) -> Principal:
    """Confines a principal without a tenant to those queues of `tenant` that it may use."""
    prefix = prefix_for_tenant(tenant)
    queues = frozenset((f"{prefix}*",))
    if principal.queues and not prefix.startswith(principal.beginnings):
        queues = frozenset(each for each in principal.queues if each.startswith(prefix)) or NO_QUEUE
    beginnings = tuple(each[:-1] for each in queues if each.endswith("*"))
    return principal._replace(tenant=tenant, prefix=prefix, queues=queues, beginnings=beginnings)


def names_a_tenant(state: State, names: str) -> bool:
    """Returns whether one of the comma-separated names is a tenant. `*` stands for any name."""
    if names == "*":
        return has_tenants(state)
    return any(is_tenant(state, name) for name in names.split(","))


def for_job_of(state: State, principal: Principal, tenant: str) -> Principal:
    """Returns the principal of a request that a job of `tenant` has sent. An API key of a tenant
    stays in its own tenant, and a name that is no tenant's changes nothing."""
    if principal.tenant or not is_tenant(state, tenant) or "read" not in principal.rights:
        return principal
    acting = _acting_principal(principal, tenant)
    if not principal.cell:
        return acting
    return _with_cell(state, acting, principal.cell if principal.is_pinned else "")


@lru_cache(maxsize=CACHED_PRINCIPALS_MAX)
def _acting_principal(principal: Principal, tenant: str) -> Principal:
    acting = within_tenant(principal, tenant)
    return acting._replace(
        shared_key=principal,
        rights=frozenset() if acting.queues == NO_QUEUE else principal.rights,
        quota_identity=f"{principal.quota_identity} for {tenant}",
    )


class StateSource(Protocol):
    """Where a keyring reads the keys. Usually this is the node's `RaftState`."""

    @property
    def state(self) -> State: ...


class Keyring:
    """Looks up API keys in this node's copy of the replicated state."""

    def __init__(
        self,
        raft: StateSource,
        clock: Clock,
        cluster_secret: str | None,
        *,
        is_closed: bool = False,
        accepted_secret: str | None = None,
        expiring: ExpiringKeys | None = None,
        singletons: Singletons | None = None,
    ) -> None:
        """Sets up the lookup of principals. With `is_closed`, keys are required even before the
        cluster has stored its first key. The node's `singletons` hold the caches for bearer
        tokens."""
        self._singletons = Singletons() if singletons is None else singletons
        self._is_closed = is_closed
        self._raft = raft
        self._clock = clock
        self._cluster_secret = cluster_secret or ""
        self._expiring = expiring
        self._accepted_secret = accepted_secret
        self._cache: dict[str, Principal] = {}
        self._keys_version: object = None

    @classmethod
    def of(cls, node: NodeParts) -> Self:
        settings = node.settings
        is_closed = settings.access_key_file is not None or settings.is_reachable
        return cls(
            node.raft,
            node.clock,
            settings.cluster_secret,
            is_closed=is_closed,
            accepted_secret=settings.accepted_cluster_secret,
            expiring=node.expiring_keys,
            singletons=node.singletons,
        )

    def with_state(self, source: StateSource) -> Keyring:
        """Returns a keyring with the same settings that reads another state."""
        return Keyring(
            source,
            self._clock,
            self._cluster_secret,
            is_closed=self._is_closed,
            accepted_secret=self._accepted_secret,
            singletons=self._singletons,
        )

    @cached_property
    def _tokens(self) -> BearerTokens:
        return BearerTokens(self._singletons)

    @property
    def state(self) -> State:
        """The state in which this keyring looks up keys."""
        return self._raft.state

    @property
    def is_on(self) -> bool:
        return self._is_closed or views.access_activation(self._raft.state) is not None

    @property
    def awaits_first_key(self) -> bool:
        """Whether keys are required although the first key is not in the log yet."""
        return self._is_closed and views.access_activation(self._raft.state) is None

    def find(self, credential: str, *, or_ended: bool = False) -> Principal | None:
        """Returns the key's principal, or None if the key is unknown, revoked or expired. With
        `or_ended`, an expired key is accepted too, but never an expired bearer token."""
        keys_version = views.keys(self._raft.state).cache_token
        if keys_version is not self._keys_version:
            self._cache.clear()
            self._keys_version = keys_version
        principal = self._cache.get(credential)
        if principal is None:
            if is_token(credential):
                return self._find_token(credential)
            principal = self._identify(credential)
            if principal is None:
                return None
            if len(self._cache) >= CACHED_PRINCIPALS_MAX:
                self._cache.clear()
            self._cache[credential] = principal
        if principal.until_ms == FOR_EVER_MS:  # Most keys never expire.
            return principal
        if self._expiring is not None:
            self._expiring.note_use(principal.id, principal.until_ms)
        return principal if or_ended or self._clock.now_ms() < principal.until_ms else None

    def _find_token(self, credential: str) -> Principal | None:
        token, _, cell = credential.partition("@")
        key = self._tokens.find(self._raft.state, token, self._clock.now_ms())
        return None if key is None else self._in_cell(_principal_of_token(key), cell)

    async def verify_token(self, credential: str) -> Principal:
        """Returns a bearer token's principal, and asks the token's issuer if this node lacks the
        signing key. Raises ProblemError."""
        if (principal := self._find_token(credential)) is None:
            token, _, cell = credential.partition("@")
            key = await self._tokens.verify(self._raft.state, token, self._clock.now_ms())
            if (principal := self._in_cell(_principal_of_token(key), cell)) is None:
                raise CredentialError("this cluster has no cells: send the token without `@`")
        return principal

    def principal_for(self, credential: str) -> Principal | None:
        """Returns the principal for a request's API key, which may be empty. Returns None if access
        control is on and the caller is not accepted. If a job has sent the request, a space and the
        name of the job's tenant may follow the key.
        """
        if " " in credential:
            key, _, tenant = credential.partition(" ")
            principal = self.principal_for(key)
            tenant, _, mode = tenant.partition("; ")
            if mode and principal and not principal.tenant:  # See `sending_job` for the modes.
                is_shared = names_a_tenant(self._raft.state, tenant)
                return principal._replace(is_foreign=True) if is_shared else principal
            return principal and for_job_of(self._raft.state, principal, tenant)
        if not self.is_on:
            return ANYBODY
        return self.find(credential) if credential else self.guest()

    def submitter(self, credential: str) -> Principal | None:
        """Returns the principal if it may submit jobs on the fast path, and otherwise None."""
        principal = self.principal_for(credential)
        if (
            principal is None
            or "submit" not in principal.rights
            or not principal.sees_payloads
            or principal.is_foreign
        ):
            return None  # Only the ordinary server can refuse, redact or route.
        return principal

    def has_expired(self, principal: Principal) -> bool:
        return principal.until_ms != FOR_EVER_MS and self._clock.now_ms() >= principal.until_ms

    def connection_principal(self, credential: str) -> Principal:
        """Returns the current principal of a connection opened with this key, even if it has
        expired."""
        if not credential or not self.is_on or is_token(credential):
            return self.guest(or_ended=True)
        return self.find(credential, or_ended=True) or UNAUTHENTICATED

    def guest(self, *, or_ended: bool = False) -> Principal:
        """Returns the principal of a caller without a key. `or_ended` says that the caller is a
        worker that was at work before access control was enabled."""
        if views.access_activation(self._raft.state) is None:
            return UNAUTHENTICATED if self._is_closed else ANYBODY
        return FINISHING_WORKER if or_ended else UNAUTHENTICATED

    def node_token(self) -> str | None:
        """Returns the token with which nodes authenticate to each other, or None if access control
        is off."""
        return self._token_of(self._cluster_secret)

    def is_node_token(self, credential: str) -> bool:
        """Returns whether the credential is the token of a node with a secret that is accepted."""
        tokens = [self.node_token()]
        if self._accepted_secret:
            tokens.append(self._token_of(self._accepted_secret))
        given = credential.encode(errors="replace")
        return any(token and hmac.compare_digest(token.encode(), given) for token in tokens)

    def _token_of(self, cluster_secret: str) -> str | None:
        activation = views.access_activation(self._raft.state)
        if activation is None:
            return None
        key = activation.node_secret + cluster_secret.encode()
        return NODE_PREFIX + hmac.new(key, b"quorate nodes", "sha256").hexdigest()

    def _identify(self, credential: str) -> Principal | None:
        if credential.startswith(NODE_PREFIX):
            if self.is_node_token(credential):
                return Principal("", "a node", "", frozenset(("node",)))
            return None
        credential, _, cell = credential.partition("@")
        row = self._row(credential)
        until_ms = 0 if row is None else _until_ms(row, credential)
        if row is None or not until_ms:
            return None
        return self._in_cell(_principal_of(row, until_ms), cell)

    def _in_cell(self, principal: Principal, cell: str) -> Principal | None:
        state = self._raft.state
        if directory.identity(state) is None:
            return principal if cell in ("", cells_tables.HOME) else None
        return _with_cell(state, principal, cell)

    def _row(self, credential: str) -> Key | None:
        return views.keys(self._raft.state).find(key_id_of(credential))


def _principal_of(key: Key, until_ms: int) -> Principal:
    return Principal(
        id=key.id,
        name=key.name,
        role=key.role,
        rights=rights_of(key),
        sees_payloads=key.sees_payloads,
        queues=frozenset(key.queues),
        until_ms=until_ms,
        beginnings=tuple(queue[:-1] for queue in key.queues if queue.endswith("*")),
        tenant=key.tenant,
        prefix=prefix_for_tenant(key.tenant),
        label=label_of(key),
        signature=audit_name_of(key),
        quota_identity=f"{key.name} of {key.tenant}" if key.is_session else key.id,
    )


@lru_cache(maxsize=CACHED_PRINCIPALS_MAX)
def _principal_of_token(key: Key) -> Principal:
    return _principal_of(key, key.expires_ms)._replace(token_key=key)


def _with_cell(state: State, principal: Principal, chosen: str) -> Principal:
    """Adds the cell that serves the caller: the chosen one, or else the one with all its queues."""
    owners = {directory.owner_of(state, queue) or cells_tables.HOME for queue in principal.queues}
    default_cell = owners.pop() if len(owners) == 1 else cells_tables.HOME
    cell, local_cell = chosen or default_cell, directory.own_cell(state)
    is_foreign = cell != local_cell or (bool(principal.tenant) and default_cell != local_cell)
    return principal._replace(cell=cell, is_pinned=bool(chosen), is_foreign=is_foreign)


def _until_ms(row: Key, credential: str) -> int:
    """Returns when this secret of the key expires, or 0 if the secret does not match."""
    head, _, secret = credential.rpartition("_")
    if head != f"{KEY_PREFIX}{row.id}":
        return 0
    digest, ends_ms = hash_secret(secret), row.expires_ms or FOR_EVER_MS
    if hmac.compare_digest(digest, row.digest):
        return ends_ms
    if row.old_digest and hmac.compare_digest(digest, row.old_digest):
        return min(ends_ms, row.old_until_ms)
    return 0
