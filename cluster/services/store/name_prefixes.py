"""The name prefixes that show which cluster and tenant own a file in the external store.

Several clusters may share a store and have the same job ids, for example after a restore. File
names therefore start with hashes of the cluster's incarnation and of the writer's tenant. A caller
may clean up only files for which it can see every reference.

After a failover, names also have a hash of that failover. Any older file may belong to lost work,
which the cluster does not know until it is imported, so it stays for as long as an import can come.
"""

import hashlib
from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.consensus.members.incarnation import is_incarnation_id
from cluster.consensus.members.member_list import MemberList
from cluster.machine.reducers.imports.receipts import KEPT_MS
from cluster.machine.reducers.splits.views import splits
from cluster.services.access.principals import PRINCIPAL

INCARNATION_DIGITS, TENANT_DIGITS, FAILOVER_DIGITS = 10, 6, 6
# The old primary may have gone on after the failover, and its clock may differ.
KEPT_AFTER_FAILOVER_MS = KEPT_MS + 86_400_000


class FilePrefixes(NamedTuple):
    """A caller's file name prefixes in the external payload store. `own` starts the names of the
    files that the caller writes, and `cleanup_prefix` those of the files that it may clean up.
    `failover` is the hash of the last failover while older files must stay, and otherwise empty.
    """

    own: str
    cleanup_prefix: str
    failover: str = ""

    def covers(self, file_id: str) -> bool:
        return bool(self.cleanup_prefix) and file_id.startswith(self.cleanup_prefix)

    def may_be_of_lost_work(self, file_id: str) -> bool:
        return not file_id.startswith(self.failover, INCARNATION_DIGITS + TENANT_DIGITS)


def file_prefixes_of(node: NodeParts) -> FilePrefixes:
    """Returns the caller's prefixes. Both are empty if the cluster's incarnation has no name, as in
    clusters created by older releases."""
    members = node.raft.consensus.members()
    incarnation, tenant = members.incarnation, PRINCIPAL.get().tenant
    if not is_incarnation_id(incarnation):
        return FilePrefixes("", "")
    # After a split, this cluster no longer sees every reference to the files that it has written.
    if cuts := splits(node.raft.state).handed_over():
        incarnation = f"{incarnation} split {cuts[-1].number}"
    incarnation_prefix = _hash_prefix(f"life {incarnation}", INCARNATION_DIGITS)
    write_prefix = incarnation_prefix + _hash_prefix(
        f"tenant {tenant} of {incarnation}", TENANT_DIGITS
    )
    cleanup_prefix = write_prefix if tenant else incarnation_prefix
    failover = _recent_failover(members, node.raft.state.now_ms)
    return FilePrefixes(write_prefix + failover, cleanup_prefix, failover)


def _recent_failover(members: MemberList, now_ms: int) -> str:
    if members.layout is None or not members.layout.foundings:
        return ""
    last = members.layout.foundings[-1]
    if last.at_ms and now_ms >= last.at_ms + KEPT_AFTER_FAILOVER_MS:
        return ""
    return _hash_prefix(f"failover {last.term} {last.rank}", FAILOVER_DIGITS)


def _hash_prefix(text: str, count: int) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:count]
