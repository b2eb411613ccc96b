"""Declares the tables and commands of API keys, secrets and single sign-on."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_12, LEVEL_16, LEVEL_17, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.stored.access.commands import (
    AddKey,
    BindSecret,
    OpenAccess,
    RevokeKey,
    RotateKey,
    SetSecret,
    SetSignOn,
    StoreKeyUses,
)
from cluster.machine.stored.access.rows import KEYS_MAX, KEYS_SHARE
from cluster.machine.stored.access.tables import (
    Keys,
    LastUses,
    Openings,
    RevokedKeys,
    SecretBindings,
    Secrets,
    SignOns,
)
from cluster.machine.stored.tenants.tables import TOO_MANY_TENANTS

KEY_TYPE = ResourceType(
    name="key",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(Openings, Keys),
    later={
        LEVEL_16: ("AddKey.sessions_max",),
        LEVEL_18: ("AddKey.is_once", "Opening.added_once", "Key.may_answer"),
    },
    audited={
        OpenAccess: "ask for keys",
        AddKey: "create",
        RotateKey: "rotate",
        RevokeKey: "revoke",
    },
    refusals={
        Rejected.UNKNOWN_KEY: ("unknown_key", "no key has this id"),
        Rejected.FULL: (
            "conflict",
            table_full_message("keys", KEYS_MAX, KEYS_SHARE, "Revoke one first."),
        ),
        Rejected.TOO_MANY: ("conflict", TOO_MANY_TENANTS),
        Rejected.LAST_ADMIN: (
            "conflict",
            "the cluster needs an admin key that does not expire, or nobody could make "
            "keys any more; first create another key with the role admin and no expiry",
        ),
    },
)

SECRET_TYPE = ResourceType(
    name="secret",
    level=LEVEL_6,
    later={LEVEL_12: (SecretBindings, BindSecret)},
    counts_as="definitions",
    tables=(Secrets, SecretBindings),
    audited={SetSecret: "store", BindSecret: "store"},
    of_tenants=("secret",),
    refusals={
        Rejected.UNKNOWN_SECRET: ("unknown_secret", "no secret has this name"),
        Rejected.FULL: (
            "conflict",
            table_full_message("secrets", Secrets.rows_max, Secrets.rows_share),
        ),
    },
)

SIGN_ON_TYPE = ResourceType(
    name="sign-on",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(SignOns,),
    audited={SetSignOn: "change"},
    refusals={Rejected.UNKNOWN_SIGN_ON: ("unknown_sign_on", "no sign-on has this name")},
)

KEY_USE_TYPE = ResourceType(
    name="key use",
    level=LEVEL_17,
    counts_as="definitions",
    tables=(LastUses, RevokedKeys),
    commands=(StoreKeyUses,),
)
