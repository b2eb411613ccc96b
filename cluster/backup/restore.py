"""From a backup to the data folder of a new cluster's node. Nothing of it needs a running node."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from cluster.consensus import (
    ConsensusStartError,
    SnapshotFileError,
    bootstrap,
    new_folder,
    read_copy,
)
from cluster.history import HistoryError
from cluster.machine import snapshot
from cluster.machine.state import State
from cluster.settings import Settings
from cluster.step_store import StepStore

from .bundle import Bundle
from .errors import BackupError
from .log_extent import replay_to_the_end
from .logs import Target, check_target, utc
from .manifest import HISTORY, STATE, STEPS
from .past import Past, lacking, read_history, read_steps
from .restored_state import detach, is_quiet

HISTORY_FILE = "history.sqlite"


@dataclass(frozen=True)
class Restored:
    """What became of a backup. `running_jobs` are retried (or dead, if that was the last try).
    `quiet`: a cluster that is restored from it tells nobody of alerts until it is told to.
    `history_complete` is None if there is no history, or the backup does not say. `state_at` is the
    cluster's time in that state."""

    index: int
    state_at: str
    term: int
    digest: int
    jobs: int
    dead_letters: int
    schedules: int
    running_jobs: int
    history_rows: int
    history_complete: bool | None
    replayed_entries: int
    quiet: bool


def load_state(bundle: Bundle, steps: StepStore | None = None) -> tuple[State, int, int]:
    """(state, index, term). BackupError if this release does not understand it. Step results go to
    `steps`, or else to the system's temporary folder."""
    spill = (steps or StepStore()).spill_now
    with bundle.open(STATE) as file:
        try:
            _, index, term, chunks = read_copy(file)
            return snapshot.load(chunks, spill=spill), index, term
        except (SnapshotFileError, ValueError, OSError) as error:
            raise BackupError(f"{bundle.path}: {STATE} cannot be loaded: {error}") from error


def verify(bundle: Bundle) -> tuple[Restored, State]:
    """Reads everything as a restore would and writes nothing; also the state in it. Raises
    BackupError."""
    bundle.check()
    state, index, term = load_state(bundle)
    rows = 0
    if bundle.has(HISTORY):
        with bundle.open(HISTORY) as file:
            rows = sum(len(chunk) for chunk in read_history(file))
    if bundle.has(STEPS):
        with bundle.open(STEPS) as file:
            for _ in read_steps(file):
                pass
    running = sum(len(row.running) for row in state.tables.workers.values())
    return _summary(bundle, state, index, term, 0, running, rows), state


def restore(
    bundle: Bundle,
    settings: Settings,
    target: Target | None,
    ids_skipped: int,
    fence_above: int = 0,
) -> Restored:
    """Makes `settings.data` the folder of one of the first members of a new cluster.

    `target` names a later moment that is reached by replaying kept log. Lock tokens will be larger
    than `fence_above`. Raises BackupError; the folder is then as it was."""
    bundle.check()
    steps = StepStore(_scratch_folder(settings.data))
    state, index, term = load_state(bundle, steps)
    if target is not None:
        check_target(target, index, state.now_ms)
    try:
        with new_folder(settings.data, settings.advertise) as folder:
            past = Past(settings.data / HISTORY_FILE)
            grown = _grow(
                state, index, term, past, bundle, target, ids_skipped, settings.feature_level_max,
                steps,
            )  # fmt: skip
            if fence_above:
                state.next_token = max(state.next_token, fence_above + 1)
            bootstrap(
                folder,
                settings.advertise,
                settings.peers,
                settings.cluster_secret,
                index=grown.position,
                term=grown.term,
                origin=_origin(bundle, grown.position, ids_skipped, state),
                chunks=snapshot.dump(state),
            )
    except (ConsensusStartError, HistoryError, OSError) as error:
        raise BackupError(str(error)) from error
    return _summary(bundle, state, *grown, past.rows)


def _scratch_folder(data: Path) -> Path | None:
    """An existing folder on the disk of the data folder, if one can be written."""
    nearest = next(each for each in (data.absolute(), *data.absolute().parents) if each.is_dir())
    return nearest if os.access(nearest, os.W_OK) else None


class _Grown(NamedTuple):
    """How far a backup's state has come: to the log entry at `position`, by replaying `entries`.
    `running` jobs were ended then."""

    position: int
    term: int
    entries: int
    running: int


def _grow(
    state: State,
    position: int,
    term: int,
    past: Past,
    bundle: Bundle,
    target: Target | None,
    ids_skipped: int,
    level_max: int,
    step_store: StepStore,
) -> _Grown:
    """Replays the kept log and ends what ran; all that finished on the way goes to the history."""
    entries = 0
    try:
        if bundle.has(HISTORY):
            with bundle.open(HISTORY) as file:
                past.read(file, state)
        if bundle.has(STEPS):
            with bundle.open(STEPS) as file:
                past.read_steps(file, state)
        cluster_id = bundle.manifest.cluster_id
        steps = replay_to_the_end(state, position, cluster_id, target) if target is not None else ()
        for step in steps:
            past.add_effects(step.position, step.effects, state.now_ms)
            step_store.spill_now(state.tables.functions)
            position, term, entries = step.position, max(term, step.epoch), entries + 1
        running, dead = detach(state, ids_skipped, level_max)
        past.add(position, dead)
        past.finish(position, lacking(bundle.manifest))
    finally:
        past.close()
    return _Grown(position, term, entries, running)


def _origin(bundle: Bundle, index: int, ids_skipped: int, state: State) -> bytes:
    """The same for all members that are restored from this backup to this moment, alike. An earlier
    release begins with another state, and must not share a log with this one's."""
    words = [bundle.manifest.parts[STATE].sha256, str(index), str(ids_skipped)]
    if state.awaits_life:
        words.append(f"level {state.level}")
    if state.next_token:
        words.append(f"tokens {state.next_token}")
    if is_quiet(state):
        words.append("quiet")
    return hashlib.sha256(" ".join(words).encode()).digest()


def _summary(
    bundle: Bundle, state: State, index: int, term: int, entries: int, running: int, rows: int
) -> Restored:
    tables, lacks = state.tables, bundle.manifest.history_lacks
    return Restored(
        index, utc(state.now_ms), term, state.digest, len(tables.jobs), len(tables.dead),
        len(tables.schedules), running, rows, None if lacks is None else not lacks, entries,
        is_quiet(state),
    )  # fmt: skip
