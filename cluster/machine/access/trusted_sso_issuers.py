"""Single sign-on: the trusted token issuers, and the roles that their tokens grant.

A person or program can use a token of such an issuer as a bearer token, or exchange it for an API
key. Tokens are verified outside the state machine, which only stores the configuration.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.access.role_types import Role
from cluster.machine.base.feature_levels import LEVEL_6
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType, all_but_name
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.command_results import DONE, Rejected, Result
from quorate.wire.oidc_issuers import GRANTS_MAX

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

SIGN_ONS_MAX = 100

SignOnName = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9][a-z0-9_-]{0,39}$",
        description="Up to 40 lowercase letters, digits, - and _.",
    ),
]
Text = Annotated[str, Meta(max_length=500)]


class Grant(Struct, array_like=True, frozen=True, gc=False):
    """Grants a role to tokens whose `claim` contains `value`. A trailing `*` is a wildcard."""

    claim: Text
    value: Text
    role: Role
    tenant: Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9_-]{0,39})?$")] = ""


class SignOn(Struct, array_like=True, frozen=True, gc=False):
    """A trusted token issuer. `client_secret` names a secret. The first matching grant applies."""

    name: SignOnName
    issuer: Text = ""
    client_id: Text = ""
    client_secret: Text = ""
    scopes: Text = ""
    session_ms: Ms = 0
    grants: Annotated[tuple[Grant, ...], Meta(max_length=GRANTS_MAX)] = ()


class SetSignOn(Struct, array_like=True, frozen=True, gc=False, tag=74):
    """Store a sign-on configuration, or delete it if its `issuer` is empty."""

    sign_on: SignOn


class SignOns(KeyedTable[str, SignOn]):
    """The table of sign-on configurations, by name."""

    section = "sign_ons"
    row = SignOn

    def find(self, name: str) -> SignOn | None:
        return self._rows.get(name)

    def put(self, row: SignOn) -> None:
        self._rows[row.name] = row

    def drop(self, name: str) -> None:
        del self._rows[name]

    def drop_grants(self, tenant: str) -> None:
        for row in [*self.rows()]:
            grants = tuple(grant for grant in row.grants if grant.tenant != tenant)
            self.put(replace(row, grants=grants))

    def check(self) -> None:
        assert all(row.issuer for row in self._rows.values()), "a sign-on without an issuer"


@reduces(SetSignOn)
def set_sign_on(state: State, command: SetSignOn, effects: Effects) -> Result:
    table, row = state.tables[SignOns], command.sign_on
    exists = table.find(row.name) is not None
    if not row.issuer:
        if not exists:
            return Rejected.UNKNOWN_SIGN_ON
        table.drop(row.name)
        return DONE
    if not exists and len(table) >= SIGN_ONS_MAX:
        return Rejected.FULL
    table.put(row)
    return DONE


SIGN_ON_TYPE = ResourceType(
    name="sign-on",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(SignOns,),
    audited={SetSignOn: "change"},
    refusals={Rejected.UNKNOWN_SIGN_ON: ("unknown_sign_on", "no sign-on has this name")},
)


@audit_view(SIGN_ON_TYPE)
def _describe_sign_on(state: State, command: SetSignOn) -> tuple[str, Any]:
    row = state.tables[SignOns].find(command.sign_on.name)
    return f"sign-on {command.sign_on.name}", row and all_but_name(row)


@tenant_deletion(SIGN_ON_TYPE)
def _delete_sign_on_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Remove all grants for a deleted tenant, so that no sign-on issues keys for it."""
    state.tables[SignOns].drop_grants(tenant)
    yield
