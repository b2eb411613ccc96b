"""Lets a key without a tenant edit a tenant's definition without taking it out of the tenant.

Rules, hooks and scheduled workflows store their jobs as written, so their queue `mail` means
`red.mail` only while they belong to the tenant red.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from msgspec import Raw

from cluster.actors.node_parts import NodeParts
from cluster.services.access.principals import PRINCIPAL, for_job_of
from cluster.services.access.tenant_name_prefixes import without_tenant

NAME_FIELDS = ("queue", "event", "locks")
NESTED_FIELDS = ("steps", "workflow", "undo", "on_success", "on_failure", "wait_for")

_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_items = msgspec.json.Decoder(list[Raw]).decode


@contextmanager
def acting_for_owner(node: NodeParts, tenant: str) -> Iterator[None]:
    """Makes a key without a tenant act within `tenant`, where it may use short and full names. An
    empty `tenant` changes nothing."""
    token = PRINCIPAL.set(for_job_of(node.raft.state, PRINCIPAL.get(), tenant))
    try:
        yield
    finally:
        PRINCIPAL.reset(token)


def with_short_names(definition: bytes) -> bytes:
    """Returns the JSON of a valid job or workflow as a key of its tenant would write it."""
    principal = PRINCIPAL.get()
    if principal.shared_key is None or f'"{principal.prefix}'.encode() not in definition:
        return definition
    return bytes(_shortened(Raw(definition), is_name=False))


def _shortened(value: Raw, *, is_name: bool) -> Raw:
    text = bytes(value).lstrip()
    if text.startswith(b"["):
        items = [_shortened(each, is_name=is_name) for each in _decode_items(text)]
        return Raw(msgspec.json.encode(items))
    if text.startswith(b"{"):
        fields = _decode_fields(text)
        for name in fields.keys() & {*NAME_FIELDS, *NESTED_FIELDS}:
            fields[name] = _shortened(fields[name], is_name=name in NAME_FIELDS)
        return Raw(msgspec.json.encode(fields))
    if is_name and text.startswith(b'"'):
        return Raw(msgspec.json.encode(without_tenant(msgspec.json.decode(text))))
    return value
