"""The name prefixes that show which cluster and tenant own a file in the external store.

Several clusters may share a store and have the same job ids, for example after a restore. File
names therefore start with hashes of the cluster's incarnation and of the writer's tenant. A caller
may clean up only files for which it can see every reference.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.consensus.members.incarnation import is_incarnation_id
from cluster.machine.cell_split_table import splits

INCARNATION_DIGITS, TENANT_DIGITS = 10, 6


class FilePrefixes(NamedTuple):
    """A caller's file name prefixes in the external payload store. `own` starts the names of the
    files that the caller writes, and `cleanup_prefix` those of the files that it may clean up.
    """

    own: str
    cleanup_prefix: str


def file_prefixes_of(services: Services) -> FilePrefixes:
    """Returns the caller's prefixes. Both are empty if the cluster's incarnation has no name, as in
    clusters created by older releases."""
    incarnation, tenant = services.raft.consensus.members().incarnation, PRINCIPAL.get().tenant
    if not is_incarnation_id(incarnation):
        return FilePrefixes("", "")
    # After a split, this cluster no longer sees every reference to the files that it has written.
    if cuts := splits(services.raft.state).handed_over():
        incarnation = f"{incarnation} split {cuts[-1].number}"
    incarnation_prefix = _hash_prefix(f"life {incarnation}", INCARNATION_DIGITS)
    write_prefix = incarnation_prefix + _hash_prefix(
        f"tenant {tenant} of {incarnation}", TENANT_DIGITS
    )
    return FilePrefixes(write_prefix, write_prefix if tenant else incarnation_prefix)


def _hash_prefix(text: str, count: int) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:count]
