"""Adds the keys from a node's files: the first admin key, a recovery key and the workers' key.

Each key id is added once, so a file with a new id adds a further key. Only the cell `home` adds the
workers' key. A node also accepts its recovery key without a leader, which a failover needs.
"""

import asyncio
import contextlib
import logging
import re
import secrets
from pathlib import Path

from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.cells import tables as cells_tables
from cluster.services.access.principals import KEY_PREFIX, SECRET_BYTES, hash_secret
from cluster.startup.preflight import NodeStartError
from quorate.wire.api_keys import Role
from quorate.wire.parsing.env_value_cleanup import strip_quotes
from quorate.wire.parsing.text_encodings import read_text

log = logging.getLogger("quorate.access")

FIRST_KEY_SETTING, RECOVERY_KEY_SETTING = "access_key_file", "access_recovery_key_file"
WORKER_KEY_SETTING = "worker_key_file"
POLL_S = 0.1
# Shell commands that print a key. Any key but the first needs an id that no key of the cluster has.
KEYGEN_COMMANDS = {
    FIRST_KEY_SETTING: 'echo "qrt_0_$(openssl rand -hex 32)"',
    RECOVERY_KEY_SETTING: 'echo "qrt_$(openssl rand -hex 4)_$(openssl rand -hex 32)"',
    WORKER_KEY_SETTING: 'echo "qrt_$(openssl rand -hex 4)_$(openssl rand -hex 32)"',
}
_KEY = re.compile(rf"{KEY_PREFIX}([0-9a-z]{{1,40}})_([0-9a-f]{{64,128}})")


def read_first_key(path: Path, name: str = FIRST_KEY_SETTING) -> Key:
    """Reads the key from the file that the setting `name` points to. Raises NodeStartError."""
    try:
        text = strip_quotes(read_text(path))
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise NodeStartError(f"{name} = '{path}' cannot be read: {why}") from None
    found = _KEY.fullmatch(text)
    if found is None:
        raise NodeStartError(
            f"{name} = '{path}' holds no key: make one with {KEYGEN_COMMANDS[name]}"
        )
    role: Role = "worker" if name == WORKER_KEY_SETTING else "admin"
    return Key(found[1], hash_secret(found[2]), role, name, sees_payloads=True)


async def add_recovery_key(node: NodeParts, key: Key) -> None:
    """Adds the recovery key as an admin key once this node leads. This grants nothing new, because
    a person who can change a node's settings already controls the node."""
    raft = node.raft
    SIGNER.set(f"{key.name} ({key.id})")
    while (stored := views.keys(raft.state).find(key.id)) is None:
        if raft.is_leader and views.access_activation(raft.state) is not None:
            with contextlib.suppress(NotLeader, OutcomeUnknown, Overloaded):
                result = await node.proposer.propose(AddKey(key))
                if result is Rejected.FULL:
                    log.error(
                        "the key from the setting %s was not added, because the cluster has as "
                        "many keys as it allows: restart this node after a key has expired",
                        key.name,
                    )
                    return
                if not isinstance(result, Rejected):
                    log.warning(
                        "the key from the setting %s was added as admin key %s: "
                        "remove the setting now",
                        key.name,
                        key.id,
                    )
        await asyncio.sleep(POLL_S)
    if stored.digest != key.digest:
        log.error(
            "the key from the setting %s was not added, because the cluster already has another "
            "key with the id %s: make a key with a new id with %s, and restart this node",
            key.name,
            key.id,
            KEYGEN_COMMANDS[RECOVERY_KEY_SETTING],
        )


async def enable_access_control(node: NodeParts, first: Key) -> None:
    """Enables access control with the key from the file. The first leader does this, and the file
    is ignored afterwards."""
    raft = node.raft
    SIGNER.set(f"{first.name} ({first.id})")
    while views.access_activation(raft.state) is None:
        if raft.is_leader:
            command = OpenAccess(first, secrets.token_bytes(SECRET_BYTES))
            with contextlib.suppress(NotLeader, OutcomeUnknown, Overloaded):
                if not isinstance(await node.proposer.propose(command), Rejected):
                    return
        await asyncio.sleep(POLL_S)


async def add_worker_key(node: NodeParts, key: Key) -> None:
    """Adds the workers' key once this node leads a cluster that requires keys, unless the cluster
    has had that key. A cell gets its keys from `home`."""
    raft = node.raft
    SIGNER.set(f"{key.name} ({key.id})")
    while directory.own_cell(raft.state) == cells_tables.HOME:
        activation = views.access_activation(raft.state)
        if activation is not None and key.id in activation.added_once:
            _warn_unless_valid(node, key)
            return
        if raft.is_leader and activation is not None:
            with contextlib.suppress(NotLeader, OutcomeUnknown, Overloaded):
                result = await node.proposer.propose(AddKey(key, is_once=True))
                if result is Rejected.FULL:
                    log.error(
                        "the key from the setting %s was not added, because the cluster has as "
                        "many keys as it allows: revoke a key, and restart this node",
                        key.name,
                    )
                    return
        await asyncio.sleep(POLL_S)


def _warn_unless_valid(node: NodeParts, key: Key) -> None:
    stored = views.keys(node.raft.state).find(key.id)
    if stored is None or stored.digest != key.digest:
        log.warning(
            "the key from the setting %s is not added, because key %s was revoked or has another "
            "secret: remove the setting, or make a key with a new id with %s",
            key.name,
            key.id,
            KEYGEN_COMMANDS[WORKER_KEY_SETTING],
        )
