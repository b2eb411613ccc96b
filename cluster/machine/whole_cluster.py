"""What is said of the cluster as a whole: its feature level, its life and its time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.access.keys import EndGrace
from cluster.machine.base.levels import BASE_LEVEL, ISOLATION, REPAIRS, SHARING
from cluster.machine.base.noun import Noun
from cluster.plan import Count, Id, Ms

if TYPE_CHECKING:
    from cluster.machine.state import State

IDS_SKIPPED_MAX = 1 << 40


class RaiseLevel(Struct, array_like=True, frozen=True, gc=False, tag=28):
    """All members know this feature level: from now on what it brought may be used."""

    level: Count


class BeginLife(Struct, array_like=True, frozen=True, gc=False, tag=29):
    """A cluster was restored, and this is its first leader: what an earlier life has given out, or
    another one that began with the same backup, is none of this one's. Ids of jobs and workers skip
    `ids`; versions, and attempts of jobs that came with the backup, go on behind `counts`."""

    ids: Annotated[int, Meta(ge=0, le=IDS_SKIPPED_MAX)]
    counts: Count


class BeginFencedLife(Struct, array_like=True, frozen=True, gc=False, tag=223):
    """`BeginLife` with fencing tokens that grow from one restore to the next. Lock tokens start at
    `tokens_from`, and the attempts of jobs that came with the backup continue after
    `attempts_from`. `counts` applies to versions only."""

    ids: Annotated[int, Meta(ge=0, le=IDS_SKIPPED_MAX)]
    counts: Count
    attempts_from: Count
    tokens_from: Id


class SetTimeBack(Struct, array_like=True, frozen=True, gc=False, tag=30):
    """Replicated time had run ahead of the true one: it goes on from `to_ms`. `setbacks` is how
    often that was done before, so that whoever says it twice does it once."""

    to_ms: Ms
    setbacks: Count


def _look(state: State, command: Any) -> tuple[str, Any]:
    opening = state.tables.access.opening
    grace_ms = opening.grace_until_ms if opening is not None else 0
    return "cluster", {"level": state.level, "now_ms": state.now_ms, "grace_until_ms": grace_ms}


NOUN = Noun(
    name="cluster",
    level=BASE_LEVEL,
    later={REPAIRS: (BeginLife, SetTimeBack), SHARING: (EndGrace,), ISOLATION: (BeginFencedLife,)},
    commands=(BeginLife, BeginFencedLife),
    audited={RaiseLevel: "upgrade", SetTimeBack: "correct time", EndGrace: "end grace"},
    reducers=("incarnation.beginning", "time.correction", "upgrade"),
    look=_look,
)
