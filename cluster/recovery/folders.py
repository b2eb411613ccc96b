"""Chooses the most advanced data folder, and replays its log up to the failover and beyond.

The folders may also be those of a region that failed over, and was fenced by a rival failover.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from cluster.backup import BackupError
from cluster.consensus.log.data_folder_lock_and_checks import FENCED_FILE, FenceMark
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.log.offline_reader import read_data_folder
from cluster.consensus.members.member_list import config_of
from cluster.consensus.members.regions_and_generations import (
    NO_LAYOUT,
    FailoverRecord,
    competing_failovers,
    generation_of,
)
from cluster.consensus.replication.applier import COMMAND_PREFIX
from cluster.consensus.snapshots.file import read_members
from cluster.insight.replay.recorded_log import open_recorded_log
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.recovery.tail import Tail
from cluster.services.base.times import time_text


class FolderSummary(NamedTuple):
    """A summary of one data folder: its last log position and the failovers that it knows. The
    folder with the most advanced log compares greatest.
    """

    term: int
    last_index: int
    path: Path
    foundings: tuple[FailoverRecord, ...]
    incarnation: str

    @property
    def lineage(self) -> list[tuple[int, tuple[str, ...]]]:
        return [(each.generation, each.founders) for each in self.foundings]


def _summarise_folder(path: Path) -> FolderSummary:
    data_folder = read_data_folder(path)
    journal, entries = data_folder.journal, data_folder.journal.entries
    # A founding that no write follows may have failed. Such a log is of the previous generation.
    write_terms = (term for command, _, term in reversed(entries) if command[:1] == COMMAND_PREFIX)
    generation = generation_of(next(write_terms, journal.base_term))
    entries = [entry for entry in entries if generation_of(entry[2]) <= generation]
    _, index, term = entries[-1] if entries else (b"", journal.base_index, journal.base_term)
    members = next(filter(None, (config_of(entry[0]) for entry in reversed(entries))), None)
    if members is None and data_folder.snapshots:
        members = read_members(OS_FILES, data_folder.snapshots[-1], data_folder.cluster)
    layout = (members and members.layout) or NO_LAYOUT
    return FolderSummary(
        term, index, path, layout.foundings, members.incarnation if members else ""
    )


def _founding_after(
    most_advanced: FolderSummary,
    folders: Sequence[Path],
    cluster_foundings: Sequence[FailoverRecord],
) -> FailoverRecord:
    """Return the first failover that left the log in `most_advanced` behind. The failovers that the
    cluster reports take precedence over the folders' `fenced` files, which may name a competing
    failover that was defeated.
    """
    fence_files = [path for folder in folders if (path := folder / FENCED_FILE).is_file()]
    fence_foundings = [
        msgspec.json.decode(path.read_bytes(), type=FenceMark).founding for path in fence_files
    ]
    superseding = [
        founding
        for founding in (*cluster_foundings, *fence_foundings)
        if founding.generation > generation_of(most_advanced.term)
        or competing_failovers(most_advanced.foundings, (founding,))
    ]
    if not superseding:
        raise BackupError(
            "these data folders do not belong to a primary that a failover has replaced: give "
            "the data folders of the old primary's nodes, and the address of the new primary in "
            "--nodes. If you use cells, name the folders' cell with --cell"
        )
    return min(superseding, key=lambda founding: founding.generation)


def find_losses(
    folders: Sequence[Path],
    cluster_foundings: Sequence[FailoverRecord],
    incarnation: str = "",
) -> tuple[Tail, dict[str, Any]]:
    """Replay the most advanced folder. Return its losses, and a summary of the log. The
    `cluster_foundings` foundings are those of the cluster with this `incarnation`, and say nothing
    about another."""
    logs = [_summarise_folder(each) for each in folders]
    most_advanced = max(logs, key=lambda log: log[:3])
    if others := [log for log in logs if log.incarnation not in ("", most_advanced.incarnation)]:
        raise BackupError(
            f"{most_advanced.path} and {others[0].path} belong to different clusters: run the "
            "command separately for the folders of each cluster"
        )
    if incarnation not in ("", most_advanced.incarnation):
        cluster_foundings = ()
    folder, founding = (
        most_advanced.path,
        _founding_after(most_advanced, folders, cluster_foundings),
    )
    # The log of a rival has nothing in common with the cluster's after its own cut.
    cut_index = min(
        each.cut
        for each in competing_failovers(most_advanced.foundings, (founding,)) or (founding,)
    )
    recorded_log = open_recorded_log(str(folder), folder)
    earlier = [
        start for start in recorded_log.starts if start.index <= min(founding.committed, cut_index)
    ]
    start = earlier[-1] if earlier else recorded_log.starts[0]
    state = start.load()
    losses: Tail | None = None
    for index, _, entry in recorded_log.entries(start.index):
        batch = decode_batch(entry)
        if founding.inherits(index, batch.epoch):
            apply(state, batch)
        else:
            losses = losses or Tail(state)
            losses.apply(batch)
    losses = losses or Tail(state)
    summary = {
        "generation": founding.generation,
        "incarnation": most_advanced.incarnation,
        "cut_index": cut_index,
        "folder": str(folder),
        "last_index": most_advanced.last_index,
        "complete": start.index <= cut_index,
        "other_generations": [
            str(log.path) for log in logs if log.lineage != most_advanced.lineage
        ],
        "replayed_from": start.index,
        "entries": losses.entries,
        "from": time_text(losses.first_ms),
        "to": time_text(state.now_ms) if losses.entries else None,
    }
    return losses, summary
