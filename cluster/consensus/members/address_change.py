"""Lets the only member of a cluster start at another address.

A node's id is its address. A sole member is its own majority, so it can append the configuration
with its new id before it starts. The identity file changes first. If the node crashes before the
entry is durable, the next start recognizes the member by its data folder and appends it again.
"""

import logging

from msgspec.structs import replace

from cluster.consensus.log.data_folder_lock_and_checks import DataFolder
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import RecoveredLog, read_journal
from cluster.consensus.public_types import ConsensusConfig, ConsensusStartError
from cluster.consensus.snapshots.file import SnapshotFile
from cluster.consensus.snapshots.receive_and_install import choose_snapshot
from cluster.consensus.snapshots.store import SnapshotStore

from .data_folder_identity import FolderIdentity
from .incarnation import new_incarnation_id
from .member_list import CONFIG_PREFIX, Member, MemberList, config_entry, config_of

logger = logging.getLogger("quorate.consensus.membership")


def stored_members(
    identity: FolderIdentity,
    recovered: RecoveredLog,
    store: SnapshotStore,
    snapshot: SnapshotFile | None,
) -> MemberList:
    """Return the newest configuration in a data folder. Raises ConsensusStartError."""
    for command, index, _ in reversed(recovered.entries):
        if snapshot is not None and index <= snapshot.index:
            break
        try:
            # A configuration is never spilled to disk.
            if isinstance(command, bytes) and (members := config_of(command)):
                return members
        except ValueError as error:
            raise ConsensusStartError(
                f"the member list in journal entry {index} cannot be read: {error}"
            ) from error
    return identity.first if snapshot is None else store.members(snapshot)


def read_members(folder: DataFolder, identity: FolderIdentity) -> MemberList:
    """Like `stored_members`, for a folder whose journal has not been read."""
    recovered = read_journal(
        OS_FILES, folder.journal, identity.cluster, after_segment=_drop_commands
    )
    store = SnapshotStore(OS_FILES, folder.snapshots, identity.cluster)
    return stored_members(identity, recovered, store, choose_snapshot(store, recovered))


def _drop_commands(recovered: RecoveredLog) -> None:
    recovered.entries[:] = [
        (command if command.startswith(CONFIG_PREFIX) else b"", index, term)
        for command, index, term in recovered.entries
    ]


def check_address(config: ConsensusConfig, identity: FolderIdentity, members: MemberList) -> None:
    """Raise ConsensusStartError if the folder cannot be used at the configured address."""
    old = identity.node_id
    if old == config.node_id:
        return
    problem = f"data folder {config.data_dir} belongs to node {old}, this is {config.node_id}"
    if not _is_sole_member(identity, members):
        raise ConsensusStartError(
            f"{problem}; choose this node's own folder. Only a cluster's sole member can change "
            "its address. To move another member, start an empty node with --join, and run "
            f"`quorate cluster replace {old} {config.node_id}`"
        )
    if config.join:
        raise ConsensusStartError(
            f"{problem}, and join is set. A node joins with an empty data folder, so move this "
            f"folder away. To move the cluster of {old} to this address, start without --join"
        )
    if old in config.peers:
        raise ConsensusStartError(
            f"{problem}, and {old} is one of its peers. To add a node, start it with an empty "
            f"data folder and --join. To change the address of {old}, remove it from peers"
        )


def record_address(
    node_id: str, identity: FolderIdentity, members: MemberList, journal: Journal
) -> None:
    """If the log knows this sole member by another address, append the new configuration."""
    if not _is_sole_member(identity, members) or members.ids == (node_id,):
        return
    layout = members.layout
    if layout is not None:
        layout = replace(
            layout,
            regions=tuple((node_id, region) for _, region in layout.regions),
            possible_rivals=tuple(each for each in layout.possible_rivals if each != node_id),
        )
    moved = replace(
        members,
        epoch=members.epoch + 1,
        members=(Member(node_id, "voter", identity.folder_id),),
        incarnation=members.incarnation or members.incarnation_from_folders or new_incarnation_id(),
        layout=layout,
    )
    term = journal.getCurrentTerm() + 1
    journal.setCurrentTerm(term, node_id)
    journal.add(config_entry(moved), journal.last_index + 1, term)
    logger.warning("the cluster's only member has moved from %s to %s", members.ids[0], node_id)


def _is_sole_member(identity: FolderIdentity, members: MemberList) -> bool:
    if len(members.members) != 1:
        return False
    folder = members.members[0].folder
    return folder == identity.folder_id if folder else members.ids == identity.members
