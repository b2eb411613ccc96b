"""`python -m cluster.jobs_lost_in_failover`: finds what a failover gave up, in the old primary's
data folders.

It replays the log of the most advanced folder. Every entry that the new generation did not inherit
is lost. The jobs that clients submitted in those entries are exported as requests, one per line.
Jobs that the cluster created itself, such as runs of schedules and steps of workflows, are only
listed: the new primary creates them again if it has their schedule or workflow. Workflows that
clients submitted in those entries are exported to a second file.

The folders may also be those of a region that failed over, and was fenced by a rival failover.

Prints JSON. Exit codes: 0 on success, 1 if the folders cannot be used.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import msgspec

from cluster.actors.payloads.encryption_at_rest import TenantKeys
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, DataKeys
from cluster.api.job_rendering import render_job, time_text
from cluster.api.jobs.write_route_helpers import submitted_ids
from cluster.api.workflows.rebuild_submit_request import rebuild_request
from cluster.backup import BackupError
from cluster.consensus import ConsensusStartError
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
from cluster.machine import views
from cluster.machine.apply import apply
from cluster.machine.audit.trail import Signed
from cluster.machine.command_results import Rejected, Result, Submitted
from cluster.machine.commands import Batch, decode_batch, decode_command
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.submit_commands import JobGroup
from cluster.machine.state import State
from cluster.machine.workflows import views as views_of_workflows
from cluster.machine.workflows.commands import SubmitWorkflow
from cluster.machine.workflows.table import Workflow
from cluster.raft_state import RaftState
from quorate.wire.workflows import OVER

ON_CONFLICT = ("return", "return", "replace", "after", "in_order", "in_strict_order")
# Commands that only record the progress of jobs and workers. The new primary repeats that work.
ROUTINE_COMMANDS = re.compile(
    r"Assign|Complete|Fail|Advance|Postpone|Save|Measure|Expire|Fire|Replan|Renew|Correct|Key|Note"
    r"|ReleaseJobs|SetReleases|BeginGeneration|.*Worker$"
)
PARENT_JOB_KEY = re.compile(r"(\d+)\D")  # The key of a child job starts with its parent's id.
# So does the key of a workflow that a job starts, or it is `job <id>`. A tenant may precede it.
WORKFLOW_PARENT_KEY = re.compile(r"(?:[^.]+\.)??(?:(\d+)\D|job (\d+)$)")
COPIED_FIELDS = (
    "name",
    "queue",
    "priority",
    "max_retries",
    "retry",
    "timeout_seconds",
    "tags",
    "keys",
)
MORE_COPIED_FIELDS = (
    "expires_at",
    "total_timeout_seconds",
    "description",
    "metadata",
    "unique_key",
)


class LostJob(msgspec.Struct):
    """A job that the old primary created or ended in log entries that the failover discarded.

    `status` is its last status there. `action` says what became of it, or what the operator must
    do: `exported`, `finished`, `expired`, `runs_again`, `recreated`, `lost_workflow` or `manual`.
    """

    job_id: str
    name: str
    queue: str
    status: str
    action: str
    created_at: str | None
    schedule_id: str | None = None


class LostWorkflow(msgspec.Struct):
    """A workflow that a client submitted in log entries that the failover discarded. `job_ids` are
    the jobs of its steps. `action` is `exported`, `finished`, `recreated` or `manual`, as for a
    job.
    """

    workflow_id: str
    name: str
    key: str | None
    status: str
    created_at: str | None
    action: str
    job_ids: list[str] = []


class LossCollector:
    """Collects the jobs and workflows that a failover lost, by applying the discarded log entries
    to `state`.
    """

    def __init__(self, state: State, keys: TenantKeys, generation: int) -> None:
        self._state = state
        self._data_keys = DataKeys(cast(RaftState, SimpleNamespace(state=state)), keys)
        self._generation = generation
        self.jobs: dict[int, LostJob] = {}
        self.requests: dict[int, dict[str, Any]] = {}
        self.workflows: dict[int, LostWorkflow] = {}
        self.workflow_requests: dict[int, dict[str, Any]] = {}
        self._running_workflows: dict[
            int, Workflow
        ] = {}  # the lost workflows that may still create jobs
        self._times: dict[int, tuple[int, int]] = {}  # each request's run_at and expires_at, in ms
        self._started_job_ids: set[int] = set()
        self._parents: dict[int, LostJob] = {}  # the lost job that submitted a job or a workflow
        self.other_changes: Counter[str] = Counter()
        self.entries = self.first_ms = 0

    def apply(self, batch: Batch) -> None:
        state, first_id = self._state, self._state.next_job_id
        results, effects = apply(state, batch)
        self.entries, self.first_ms = self.entries + 1, self.first_ms or batch.now_ms
        for command, result in zip(batch.commands, results, strict=True):
            self._note_command(command, result, first_id)
        self._note_effects(effects, first_id)
        self._attribute_jobs_to_lost_workflows(first_id)

    def _note_command(self, command: Any, result: Result, first_id: int) -> None:
        if isinstance(command, Signed):
            command = decode_command(msgspec.Raw(command.command))
        if isinstance(result, Submitted) and hasattr(command, "groups"):
            groups = ((group, payload) for group in command.groups for payload in group.payloads)
            for job_id, (group, payload) in zip(submitted_ids(result), groups, strict=False):
                if job_id >= first_id and job_id not in self.jobs:
                    self._note_submitted(job_id, group, payload)
                elif job_id and not result.replayed and ON_CONFLICT[group.on_conflict] != "return":
                    self.other_changes["ReplaceJob"] += 1
        elif isinstance(result, Submitted) and isinstance(command, SubmitWorkflow):
            for workflow_id in submitted_ids(result):
                workflow = self._state.tables.workflows.by_id.get(workflow_id)
                if workflow is not None and workflow_id >= first_id:
                    self._note_workflow(workflow, command)
        elif not isinstance(result, Rejected) and not ROUTINE_COMMANDS.match(
            type(command).__name__
        ):
            self.other_changes[type(command).__name__] += 1

    def _note_workflow(self, workflow: Workflow, command: SubmitWorkflow) -> None:
        action = "manual"
        if (request := rebuild_request(command, self._data_keys.decrypt)) is not None:
            action = "exported"
            request.setdefault("key", f"lost-{self._generation}-{workflow.id}")
            self.workflow_requests[workflow.id] = request
        if starter := WORKFLOW_PARENT_KEY.match(workflow.key):
            self._note_parent(workflow.id, int(starter[1] or starter[2]))
        self._running_workflows[workflow.id] = workflow
        self.workflows[workflow.id] = LostWorkflow(
            str(workflow.id),
            workflow.name,
            workflow.key or None,
            "running",
            time_text(workflow.created_ms),
            action,
        )

    def _attribute_jobs_to_lost_workflows(self, first_id: int) -> None:
        """List the jobs that a lost workflow created in this entry under that workflow, with the
        action `lost_workflow`. If the workflow has ended, record its status."""
        for workflow in list(self._running_workflows.values()):
            lost = self.workflows[workflow.id]
            for step in workflow.steps if self._state.next_job_id > first_id else ():
                ids = [step.job_id, step.undo_id]
                for first, (count, _) in (*step.runs.items(), *step.undo_runs.items()):
                    ids += range(max(first, first_id), first + count)
                for job in filter(None, map(self.jobs.get, ids)):
                    if job.action == "recreated":
                        job.action = "lost_workflow"
                        lost.job_ids.append(job.job_id)
            if workflow.state != lifecycle.RUNNING:
                lost.status = lifecycle.STATUS[self._running_workflows.pop(workflow.id).state]

    def _note_submitted(self, job_id: int, group: JobGroup, payload: bytes) -> None:
        view = views.job(self._state, job_id) or views.JobView(
            job_id, group.spec, payload, lifecycle.READY, self._state.now_ms, group.run_at_ms, 0, 0
        )
        view.payload = self._data_keys.decrypt(view.payload)
        fields = msgspec.json.decode(
            self._data_keys.decrypt(msgspec.json.encode(render_job(view))),
            type=dict[str, msgspec.Raw],
        )
        parent = PARENT_JOB_KEY.match(msgspec.json.decode(fields["unique_key"]) or "")
        links = (getattr(group, name, None) for name in ("depends_on", "on_success", "on_failure"))
        if parent is not None:
            self._note_parent(job_id, int(parent[1]))
        action = "manual" if any(links) else "exported"
        self._note_job(view.id, view.spec, view.created_ms, action)
        if action == "exported":
            self.requests[job_id] = self._request(view, group, fields)
            self._times[job_id] = group.run_at_ms, view.expires_at_ms

    def _request(
        self, view: views.JobView, group: JobGroup, fields: dict[str, msgspec.Raw]
    ) -> dict[str, Any]:
        """Return the request that submits this job again. It always has a unique key, so that
        sending it twice creates one job."""
        copied = {name: fields[name] for name in (*COPIED_FIELDS, *MORE_COPIED_FIELDS)}
        request: dict[str, Any] = {"unique_key": f"lost-{self._generation}-{view.id}"}
        request |= {name: raw for name, raw in copied.items() if bytes(raw) not in (b"null", b"[]")}
        placement = msgspec.json.decode(fields["placement"]) or {}
        request |= {name: value for name, value in placement.items() if value and name != "unmet"}
        optional = {
            "payload": msgspec.Raw(view.payload.strip().replace(b"\n", b" ").replace(b"\r", b" ")),
            "run_at": time_text(group.run_at_ms),
            "locks": getattr(group, "locks", ()),
            "costs": {key.name: key.cost for key in view.keys if key.cost != 1},
            "on_conflict": group.on_conflict > 1 and ON_CONFLICT[group.on_conflict],
        }
        return request | {name: value for name, value in optional.items() if value}

    def _note_effects(self, effects: Effects, first_id: int) -> None:
        # `first_own_id` is higher if the entry itself skipped ids after an earlier failover.
        for job_id in range(
            max(first_id, self._state.first_id_after_restore), self._state.next_job_id
        ):
            if job_id not in self.jobs and (view := views.job(self._state, job_id)) is not None:
                self._note_job(job_id, view.spec, view.created_ms, "recreated", view.schedule_id)
        for finished in effects.jobs_finished:
            job = finished.job
            if job.id not in self.jobs:
                action = "runs_again" if job.id < first_id else "recreated"
                self._note_job(job.id, job.spec_row.spec, job.created_ms, action)
            self.jobs[job.id].status = lifecycle.STATUS[job.state]
            if job.attempt:
                self._started_job_ids.add(job.id)

    def _note_job(
        self, job_id: int, spec: Any, created_ms: int, action: str, schedule_id: str = ""
    ) -> None:
        self.jobs[job_id] = LostJob(
            str(job_id), spec.name, spec.queue, "pending", action, time_text(created_ms),
            schedule_id or None,
        )  # fmt: skip

    def refresh(self, *, with_finished: bool, now_ms: int) -> None:
        """Bring the statuses up to date, and leave out of the export what has ended."""
        for job_id, job in sorted(self.jobs.items()):  # A parent comes before its children.
            if (view := views.job(self._state, job_id)) is not None:
                job.status = lifecycle.STATUS[view.state]
                if view.attempt:
                    self._started_job_ids.add(job_id)
            job.action = self._action_of_child(job_id) or job.action
            is_over = job.status not in ("pending", "running")
            if is_over and job.action in ("exported", "manual") and not with_finished:
                job.action = "finished"
            if job.action == "exported":
                self._drop_past_times(job_id, now_ms)
            else:
                self.requests.pop(job_id, None)
        for workflow_id, lost in self.workflows.items():
            if (workflow := views_of_workflows.workflow(self._state, workflow_id)) is not None:
                lost.status = workflow.status
            if self._action_of_child(workflow_id):
                lost.action = "recreated"
            elif lost.status in OVER and not with_finished:
                lost.action = "finished"
            elif lost.status in ("paused", "undoing"):  # A new submission would run its steps.
                lost.action = "manual"
            if lost.action != "exported":
                self.workflow_requests.pop(workflow_id, None)

    def _note_parent(self, child_id: int, parent_id: int) -> None:
        if parent_id in self.jobs:
            self._parents[child_id] = self.jobs[parent_id]

    def _action_of_child(self, child_id: int) -> str:
        """Return the action of a job or workflow that its lost parent will submit again, or ""."""
        parent = self._parents.get(child_id)
        if parent is None or parent.action in ("finished", "expired"):
            return ""
        return "lost_workflow" if parent.action == "lost_workflow" else "recreated"

    def _drop_past_times(self, job_id: int, now_ms: int) -> None:
        """Remove the times that have passed from a request, because the cluster refuses them."""
        request, (run_at_ms, expires_ms) = self.requests[job_id], self._times[job_id]
        if run_at_ms <= now_ms:
            request.pop("run_at", None)
        if job_id in self._started_job_ids:  # It has met its start deadline.
            request.pop("expires_at", None)
        elif 0 < expires_ms <= now_ms:
            self.jobs[job_id].action = "expired"
            del self.requests[job_id]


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
    keys: TenantKeys,
    incarnation: str = "",
) -> tuple[LossCollector, dict[str, Any]]:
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
    losses = LossCollector(state, keys, founding.generation)
    for index, _, entry in recorded_log.entries(start.index):
        batch = decode_batch(entry)
        if founding.inherits(index, batch.epoch):
            apply(state, batch)
        else:
            losses.apply(batch)
    summary = {
        "generation": founding.generation,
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


def _export(path: Path | None, requests: dict[int, dict[str, Any]]) -> None:
    if path is None:
        return
    # The payloads are decrypted, so only the owner may read the file.
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        for number in sorted(requests):
            file.write(msgspec.json.encode(requests[number]) + b"\n")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m cluster.jobs_lost_in_failover", description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path)
    parser.add_argument(
        "--foundings",
        default="[]",
        help="the cluster's record of its past failovers, as JSON",
    )
    parser.add_argument(
        "--export",
        type=Path,
        help="a new file to which the lost jobs' submission requests are written",
    )
    parser.add_argument(
        "--export-workflows",
        type=Path,
        help="a new file to which the lost workflows' submission requests are written",
    )
    parser.add_argument("--incarnation", default="", help="the id of the cluster of --foundings")
    parser.add_argument("--with-finished", action="store_true")
    parser.add_argument("--encryption-key-file", type=Path)
    args = parser.parse_args(argv)
    try:
        if args.encryption_key_file is not None:
            args.encryption_key_file.read_bytes()  # `TenantKeys` would ignore an unreadable file.
        keys = TenantKeys(os.environ.get("QUORATE_ENCRYPTION_KEY"), args.encryption_key_file)
        cluster_foundings = msgspec.json.decode(args.foundings, type=list[FailoverRecord])
        losses, summary = find_losses(args.folders, cluster_foundings, keys, args.incarnation)
        losses.refresh(with_finished=args.with_finished, now_ms=int(time.time() * 1000))
        _export(args.export, losses.requests)
        _export(args.export_workflows, losses.workflow_requests)
    except DataKeyMissing as error:
        reason = str(error).removeprefix("this node ").partition(":")[0]
        print(f"quorate: this command {reason}: give --encryption-key-file", file=sys.stderr)
        return 1
    except (BackupError, ConsensusStartError, OSError, msgspec.MsgspecError) as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 1
    jobs = [losses.jobs[job_id] for job_id in sorted(losses.jobs)]
    result = summary | {
        "jobs": jobs,
        "workflows": list(losses.workflows.values()),
        "other_changes": dict(losses.other_changes),
    }
    print(msgspec.json.encode(result).decode())
    return 0


if __name__ == "__main__":
    sys.exit(main())
