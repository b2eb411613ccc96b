"""Fetches the cells' surveys, and describes how the cells of a shard map differ from `home`."""

from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.cells.node_integration import CellRuntime
from cluster.cells.shard_survey import Survey, survey_cell
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.shards.rows import ShardMap
from cluster.services.access.principals import Keyring
from cluster.services.base.errors import ProblemError
from quorate.wire import decoders

SURVEY_PATH = "/v1/cells/shard-survey"
SURVEY_SECONDS = 25.0
SHOWN_MAX = 10

Surveys = Mapping[str, Survey]  # by cell


async def fetch_survey(node: NodeParts, cell: str, new: ShardMap) -> Survey:
    runtime = node.cells
    if cell == HOME or not isinstance(runtime, CellRuntime):
        return await survey_cell(node, new)
    try:
        reply = await runtime.peers.call(
            cell,
            runtime.urls_of(cell),
            ("POST", SURVEY_PATH),
            key=Keyring.of(node).node_token() or "",
            body=msgspec.msgpack.encode(new),
            headers=runtime.headers_for(cell),
            seconds=SURVEY_SECONDS,
        )
    except ProblemError:
        advice = f"It does not answer. Start it. {lost_cell_advice(cell, runtime.urls_of(cell))}"
    else:
        if reply.status == 200:
            return decoders.decode_msgpack(reply.body, type=Survey)
        advice = reply.problem[1]
    raise ProblemError(
        "conflict",
        f"The shard map was not changed, because the cell {cell} was not checked. {advice}",
    )


def lost_cell_advice(cell: str, urls: Sequence[str]) -> str:
    return (
        f"If the cell {cell} is gone for good, restore its backup, or start an empty cluster at "
        f"one of its addresses ({', '.join(urls)}). Then run `quorate cells add {cell} URL`."
    )


async def differences_from_home(node: NodeParts, cell: str) -> list[str]:
    """Returns warnings about what a cell of the current map lacks, for example after it was
    replaced by an empty cluster."""
    shards = shard_map(node.raft.state)
    if shards is None or cell not in shards.cells:
        return []
    try:
        surveys = {name: await fetch_survey(node, name, shards) for name in (HOME, cell)}
    except ProblemError:
        return ["Its limits, pauses and secrets were not compared with home. Repeat the command."]
    compared = replace(shards, cells=(cell,))
    return [
        *differences(surveys, compared),
        *common_limits(surveys, compared, is_first=False),
        *missing_alerts(surveys, compared),
    ]


def differences(surveys: Surveys, new: ShardMap) -> Iterator[str]:
    home = surveys[HOME]
    if differing := [cell for cell in new.cells if surveys[cell].tasks != home.tasks]:
        yield (
            f"The sharded tasks of {_listed(differing)} differ from those of home. Deploy the "
            "application again, so that every cell has its current release."
        )
    if differing := [cell for cell in new.cells if surveys[cell].key_limits != home.key_limits]:
        yield (
            f"The limits of the key {new.key} in {_listed(differing)} differ from those in home. "
            "Compare them with `quorate limits list --cell all`, and repeat each `limits set` or "
            "`limits pause` with `--cell all`."
        )
    if lacking := _lacking({cell: surveys[cell].needs for cell in (HOME, *new.cells)}):
        yield (
            f"{lacking} Repeat the pause, or `quorate secrets set` with `--cell all`. "
            "If no sharded task uses a secret, name its tasks with `quorate secrets bind` instead."
        )


def missing_alerts(surveys: Surveys, new: ShardMap) -> Iterator[str]:
    if lacking := _lacking({cell: surveys[cell].alerts for cell in (HOME, *new.cells)}):
        yield f"{lacking} Repeat `quorate channels set` and `quorate alerts set` with `--cell all`."


def restarting_budgets(surveys: Surveys, new: ShardMap) -> Iterator[str]:
    if values := sorted({value for each in surveys.values() for value in each.moving_budgets}):
        more = f" and {len(values) - SHOWN_MAX:,} more" if len(values) > SHOWN_MAX else ""
        yield (
            f"With the new map, the budgets of {new.key} {', '.join(values[:SHOWN_MAX])}{more} "
            "restart from zero in another cell, for the current period."
        )


def _lacking(by_cell: Mapping[str, Sequence[str]]) -> str:
    """Says which of the items of `home` another cell lacks, or returns ""."""
    missing = {cell: {*by_cell[HOME]}.difference(items) for cell, items in by_cell.items()}
    if not (names := sorted(set[str]().union(*missing.values()))):
        return ""
    more = f" and {len(names) - SHOWN_MAX:,} more" if len(names) > SHOWN_MAX else ""
    cells = [cell for cell in missing if missing[cell]]
    return f"Missing in {_listed(cells)}: {', '.join(names[:SHOWN_MAX])}{more}."


def common_limits(surveys: Surveys, new: ShardMap, *, is_first: bool) -> Iterator[str]:
    """A limit from before the first map was meant for all jobs. A later one is a cell's share."""
    for subject in sorted({each for survey in surveys.values() for each in survey.limited}):
        if is_first:
            yield (
                f"The {subject} has a rate or concurrency limit, which each cell would apply by "
                f"itself. Replace it with a limit on the key {new.key}. Or remove it now, and give "
                "each cell its share with `--cell all` afterwards."
            )
        elif lacking := [cell for cell in new.cells if subject not in surveys[cell].limited]:
            yield (
                f"The {subject} has a rate or concurrency limit, but not in {_listed(lacking)}. "
                "Give each cell its share with `--cell all`."
            )


def _listed(cells: Sequence[str]) -> str:
    return f"the cell {cells[0]}" if len(cells) == 1 else f"the cells {', '.join(cells)}"
