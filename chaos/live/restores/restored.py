"""Runs one restore command, and reads the data folder that it creates."""

import io
import json
import shutil
import traceback
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

from chaos.live.clients.traffic import schedule_content
from chaos.live.judge.observed_state import Seen, SeenJob
from cluster.backup.__main__ import main
from cluster.consensus import read_snapshot_copy
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine import snapshot, views
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.reducers.schedules import calendars
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.services.schedules.render import render_schedule

EVERYTHING = 1 << 62


@dataclass(frozen=True)
class Case:
    """One restore: a full backup, optionally followed by a folder's archived log up to an index, a
    timestamp or the log's end."""

    backup: Path
    log: Path | None = None
    to_index: int = 0
    to_ms: int = 0
    by_address: bool = False  # pass the log folder as a file:// URL, like a store

    @property
    def arguments(self) -> list[str]:
        found = ["restore", str(self.backup)]
        address = "file://" if self.by_address else ""
        found += ["--log", f"{address}{self.log}"] if self.log is not None else []
        found += ["--to-index", str(self.to_index)] if self.to_index else []
        return found + (["--to-time", moment(self.to_ms)] if self.to_ms else [])

    def __str__(self) -> str:
        return " ".join(self.arguments)


def moment(at_ms: int) -> str:
    text = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


@dataclass(frozen=True)
class Outcome:
    """`told` is the command's JSON output, or None after a refusal, which `reason` explains."""

    told: dict[str, Any] | None
    reason: str = ""
    is_crash: bool = False


def restore(case: Case, node_flags: Sequence[str]) -> Outcome:
    """Runs the command in this process, to avoid starting an interpreter for each restore."""
    out, err = io.StringIO(), io.StringIO()
    try:
        with redirect_stdout(out), redirect_stderr(err):
            code = main([*case.arguments, "--", *node_flags])
    except Exception:  # a restore may refuse, but a crash is a violation
        return Outcome(None, traceback.format_exc(), is_crash=True)
    if code:
        return Outcome(None, err.getvalue().strip())
    return Outcome(json.loads(out.getvalue()), err.getvalue().strip())


def read(data: Path) -> Seen:
    """Reads the state that a node would start with. Do not start a node on the folder later."""
    (file,) = (path for path in (data / "snapshots").iterdir() if path.is_file())
    with file.open("rb") as opened:
        state = snapshot.load(read_snapshot_copy(opened)[3])
    seen = _seen(state)
    store = HistoryDatabase(data / "history.sqlite")
    try:
        before_id: int | None = EVERYTHING
        while before_id is not None:
            rows, before_id = store.page(HistoryQuery(), before_id, 500)
            for row in rows:
                seen.jobs.setdefault(
                    str(row.job_id),
                    SeenJob(
                        row.status, _value(row.payload), row.attempt, _value(row.output),
                        row.schedule_id, row.unique_key,
                    ),
                )  # fmt: skip
    finally:
        store.close()
    return seen


def _seen(state: State) -> Seen:
    seen, tables = Seen(next_job_id=state.next_job_id), state.tables
    for view in [
        *views.jobs(state, views.JobFilter(), 0, EVERYTHING),
        *views.dead_jobs(state, views.JobFilter(), 0, EVERYTHING),
    ]:
        seen.jobs[str(view.id)] = SeenJob(
            lifecycle.STATUS[view.state], _value(view.payload), view.attempt, _value(view.output),
            view.schedule_id, view.unique_key,
        )  # fmt: skip
    for schedule in views.schedules(state, "", EVERYTHING):
        answer = msgspec.json.decode(msgspec.json.encode(render_schedule(schedule)))
        seen.schedules[schedule.id] = (schedule_content(answer), schedule.version)
    for calendar in run_to_end(calendars.calendars(state, "", EVERYTHING)):
        days = [datetime.fromtimestamp(day * 86_400, UTC).date().isoformat()
                     for day in calendar.days]  # fmt: skip
        seen.calendars[calendar.name] = (days, calendar.version)
    seen.workers = len(tables.workers)
    seen.requests = {
        key: tuple(map(str, row.ids or range(row.first, row.first + row.count)))
        for key, row in tables.requests.items()
    }
    seen.uniques = {key: str(row.job_id) for key, row in tables.uniques.items()}
    return seen


def _value(data: bytes | None) -> Any:
    """Decodes JSON as the API does. The state machine also allows payloads that are not JSON."""
    try:
        return msgspec.json.decode(data) if data else None
    except msgspec.DecodeError:
        return data


def forget(data: Path) -> None:
    shutil.rmtree(data, ignore_errors=True)
