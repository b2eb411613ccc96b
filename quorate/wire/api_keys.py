"""Request and response types for access control and API keys."""

from typing import Annotated, ClassVar, Literal, get_args

from msgspec import Meta

from .base import Answer, Request, Time, choice
from .parsing.job_fields import PrintableLabel

LONG_SECONDS = 1e9
QUEUES_MAX = 100
OVERLAP_SECONDS = 86_400.0

Role = Literal["viewer", "submitter", "worker", "operator", "admin"]
ROLES: tuple[str, ...] = get_args(Role)
TenantName = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9][a-z0-9_-]{0,39}$",
        description="Up to 40 small letters, digits, - and _.",
    ),
]
Seconds = Annotated[float, Meta(ge=0, le=LONG_SECONDS)]


class InitRequest(Request):
    """Enables access control. `name` names the owner of the first key."""

    name: PrintableLabel = "first admin"


class KeyRequest(Request):
    """Creates an API key. `queues` restricts it to those queues. `payloads` says whether it may
    read payloads, outputs and logs; the role sets the default. `tenant` confines it to a tenant's
    namespace. A tenant's admin creates keys for that tenant. `answers` lets it list and answer
    questions, which otherwise needs the role operator."""

    role: Role
    name: PrintableLabel
    tenant: TenantName | None = None
    queues: Annotated[list[PrintableLabel], Meta(max_length=QUEUES_MAX)] = []
    payloads: bool | None = None
    expires_seconds: Annotated[float, Meta(gt=0, le=LONG_SECONDS)] | None = None
    answers: bool = False


class RotateRequest(Request):
    """Gives a key a new secret. The old secret stays valid for `overlap_seconds`. 0 invalidates all
    earlier secrets at once."""

    overlap_seconds: Seconds = OVERLAP_SECONDS


class LoginRequest(Request):
    """Exchanges `token`, a JWT from a configured issuer such as a CI system, for an API key."""

    token: Annotated[str, Meta(min_length=1, max_length=20_000)]


class AccessView(Answer):
    """The state of access control. If `enabled` is false, anybody may do anything. `sign_on`
    lists the single sign-on providers. The other fields describe this request's key.
    `is_session` says that it comes from a single sign-on. With `?routes=true`, `routes` lists
    what the key may call, such as `POST /v1/jobs/{job_id}/cancel`, except the open routes."""

    enabled: bool
    key_id: str | None = None
    name: str | None = None
    role: str | None = None
    tenant: str | None = None
    queues: tuple[str, ...] = ()
    payloads: bool = True
    expires_at: Time | None = None
    sign_on: tuple[str, ...] = ()
    is_session: bool = False
    routes: tuple[str, ...] = ()


class KeyView(Answer):
    """An API key, without its secret. An empty `queues` means all queues. `old_secret_until` is
    when the secret from before the last rotation expires. `last_used_from` is the network address
    of the last request with this key. `answers` says whether it may answer questions."""

    id: str
    name: str
    role: Annotated[str, choice(*ROLES)]
    tenant: str | None = None
    queues: tuple[str, ...] = ()
    payloads: bool = False
    created_at: Time | None = None
    created_by: str | None = None
    expires_at: Time | None = None
    expired: bool = False
    old_secret_until: Time | None = None
    last_used_at: Time | None = None
    last_used_from: str | None = None
    answers: bool = False


class FurtherKey(KeyView, kw_only=True):
    """A new API key. The secret in `key` is shown only once, because the cluster stores a hash."""

    COMPONENT: ClassVar[str] = "NewKeyAnswer"

    key: str


class NewKey(FurtherKey, kw_only=True):
    """A new API key. After enabling access control, `workers` lists the workers that now
    finish their jobs and exit, because they have no key."""

    COMPONENT: ClassVar[str] = "OpenedAnswer"

    workers: tuple[str, ...] = ()
