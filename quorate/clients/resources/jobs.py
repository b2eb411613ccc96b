"""`client.jobs` and `client.dlq`: jobs and the dead-letter queue."""

import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, TypedDict, Unpack

import msgspec

from ...errors import Conflict, OutcomeUnknown
from ...system.fork_safety import late_import
from ...wire.base import Page
from ...wire.bulk_operations import BulkAnswer, BulkRequest, ItemResult, JobFilterRequest
from ...wire.dead_letters import DeadAnswer, PurgeRequest
from ...wire.durable import Name, SavedStep, name_text
from ...wire.durable_values import JOB_NOTES
from ...wire.erasures import ErasureView
from ...wire.jobs import (
    FailedSteps,
    FoundJobs,
    JobView,
    LogEntry,
    Logs,
    PublicIdAnswer,
    Timeline,
    TimelineEvent,
    Why,
)
from .. import payloads
from ..app_release import resolve_release_strict
from ..connection.own_retry_conflicts import ignore_own_conflict
from ..durations import to_rfc3339
from ..job_request_builder import SubmitOptions, option_fields
from ..pagination import iter_items, paginate
from ..response_types import read
from ..transport import ATTEMPT_TIMEOUT_SECONDS, Consistency
from .base import Resource, bulk_timeout_seconds
from .erasures import Erasable
from .job_progress_stream import JobEvent, follow
from .repair_requests import RetryResults, log_warnings, preview_fields, warned
lazy from ..client import Client

_log = logging.getLogger("quorate.client")

CANCELLED = "cancelled"
PAGE_JOBS_MAX = 500  # the highest `limit` that a node accepts


class _JobFilters(TypedDict, total=False):
    status: str | None
    queue: str | None
    name: str | None
    tag: str | None
    metadata: Mapping[str, str] | None
    description: str | None


class JobListFilters(_JobFilters, total=False):
    """The keywords of `Jobs.list`, except the cursor."""

    key: str | None
    keys: Mapping[str, str] | None
    created_by: str | None
    created_after: datetime | str | None
    created_before: datetime | str | None
    finished_after: datetime | str | None
    finished_before: datetime | str | None
    limit: int | None
    consistency: Consistency | None


class BulkFilters(_JobFilters, total=False):
    """The keywords that select the jobs of a bulk operation."""

    schedule_id: str | None
    older_than_seconds: float | None


def _selection(ids: Iterable[str] | None, filters: Mapping[str, Any]) -> BulkRequest:
    """Returns the body of a bulk operation, which has either ids or a filter."""
    active_filters = {name: value for name, value in filters.items() if value is not None}
    if (ids is None) == (not active_filters):
        raise ValueError(
            "select the jobs either by ids or by a filter, but not by both; the filters include "
            "status, queue, name, tag, metadata and description"
        )
    if ids is None:
        return BulkRequest(filter=JobFilterRequest(**active_filters))
    return BulkRequest(ids=list(ids))


def metadata_query(metadata: Mapping[str, str] | None) -> list[str] | None:
    """Encodes a metadata filter as `name:value` strings for a query string."""
    return None if metadata is None else [f"{name}:{value}" for name, value in metadata.items()]


class Jobs(Erasable[JobView]):
    """Reads, cancels, retries and changes jobs."""

    path, view = "jobs", JobView

    def __init__(self, client: Client) -> None:
        super().__init__(client.transport)
        self._client = client

    async def get(
        self, job_id: str, *, wait: float | None = None, consistency: Consistency | None = None
    ) -> JobView:
        """Returns a job. With `wait`, first waits up to that many seconds for it to finish."""
        params = {"wait": None if not wait else round(wait, 3), "consistency": consistency}
        return await self._request(
            JobView,
            "GET",
            self._item_path(job_id),
            params=params,
            answer_seconds=10.0 + (wait or 0.0),
        )

    async def list(
        self,
        *,
        status: str | None = None,
        queue: str | None = None,
        name: str | None = None,
        tag: str | None = None,
        metadata: Mapping[str, str] | None = None,
        description: str | None = None,
        key: str | None = None,
        keys: Mapping[str, str] | None = None,
        created_by: str | None = None,
        created_after: datetime | str | None = None,
        created_before: datetime | str | None = None,
        finished_after: datetime | str | None = None,
        finished_before: datetime | str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        consistency: Consistency | None = None,
    ) -> Page[JobView]:
        """Returns one page of matching jobs, newest first.

        Args:
            description: Words that the job's description must contain.
            key: The unique key with which the jobs were submitted. Together with `name`, it
                finds the job that currently holds the key. If no job does, it finds the jobs
                whose key has expired.
            keys: Limit keys that the jobs must have, as in `submit`.
            created_by: The name or the id of an API key, or a job's whole `created_by`.
            created_after: Like `finished_after`, it includes the time itself.
        """
        times = {
            "created_after": created_after,
            "created_before": created_before,
            "finished_after": finished_after,
            "finished_before": finished_before,
        }
        filters = {
            "status": status,
            "queue": queue,
            "name": name,
            "tag": tag,
            "metadata": metadata_query(metadata),
            "description": description,
            "created_by": created_by,
            "unique_key": key,
            "limit_key": [f"{each}={value}" for each, value in keys.items()] if keys else None,
            **{field: to_rfc3339(time) for field, time in times.items() if time is not None},
        }
        page = {"limit": limit, "cursor": cursor, "consistency": consistency}
        return await self._request(Page[JobView], "GET", "/v1/jobs", params={**filters, **page})

    async def iterate(self, **filters: Unpack[JobListFilters]) -> AsyncIterator[JobView]:
        """Yields all jobs that match the filters of `list`, across pages."""

        def page_at(cursor: str | None) -> Awaitable[Page[JobView]]:
            # The first page keeps the node's small default, because many callers stop early.
            if cursor and filters.get("limit") is None:
                filters["limit"] = PAGE_JOBS_MAX
            return self.list(cursor=cursor, **filters)

        async for item in paginate(page_at):
            yield item

    async def search(
        self,
        *,
        log: str | Sequence[str] = (),
        argument: str | Sequence[str] = (),
        status: str | None = None,
        queue: str | None = None,
        name: str | None = None,
        tag: str | None = None,
    ) -> AsyncIterator[JobView]:
        """Yields the jobs that match everything given, newest first. The search has no index, so
        the other filters make it faster. It logs a warning if it cannot read some jobs' data.

        Args:
            log: Text in the log of any attempt, in any case.
            argument: The whole value of an argument, as in "order=42".
        """
        params: dict[str, object] = {"status": status, "queue": queue, "name": name, "tag": tag}
        for field, texts in (("log", log), ("argument", argument)):
            params[field] = [texts] if isinstance(texts, str) else [*texts]
        while True:
            page = await self._request(FoundJobs, "GET", "/v1/jobs/search", params=params)
            if page.unreadable:
                _log.warning("the search has skipped %d jobs with unreadable data", page.unreadable)
            for job in page.items:
                yield job
            if page.next_cursor is None:
                return
            params["cursor"] = page.next_cursor

    async def export(
        self,
        path: str | os.PathLike[str],
        *,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        queue: str | None = None,
        status: str | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> int:
        """Writes the finished jobs of all cells, with their logs, to a file of JSON Lines. Returns
        their number. The file is plain text, and erasure and encryption do not cover it.

        Args:
            since: Only jobs that finished at this time or later. By default, all that are kept.
            until: Only jobs that finished before this time. By default, now.
            on_progress: Called with the number of jobs that have been written.

        Raises:
            QuorateError: With the code `export_incomplete` if jobs may be missing or their data is
                unreadable. The jobs that were read are then in `path` plus `.incomplete`.
            OSError: The file cannot be written. After any error, `path` is unchanged.
        """
        with late_import():
            from ..job_export import export_jobs

        times = {"since": since, "until": until}
        filters = {name: to_rfc3339(time) for name, time in times.items() if time is not None}
        selection = {**filters, "queue": queue, "status": status}
        return await export_jobs(self._client, Path(path), selection, on_progress)

    async def cancel(self, job_id: str, *, clean_up: bool = True) -> JobView:
        """Cancels a job. Raises Conflict if it has already finished.

        A durable function that has begun ends only after a worker has run its clean-up steps, and
        this method does not wait for that. With `clean_up=False`, the function ends at once.
        """
        change = self._request(
            JobView, "POST", self._item_path(job_id, "cancel"), _clean_up(clean_up)
        )
        return await ignore_own_conflict(
            change, lambda: self.get(job_id), lambda job: job.status == CANCELLED
        )

    async def retry(
        self,
        job_id: str,
        *,
        from_step: Name | None = None,
        failed_steps: FailedSteps = "refuse",
        accept_changes: bool = False,
        keep_steps: bool = False,
        dry_run: bool = False,
        confirm: str | None = None,
        payload: Any = None,
        **changes: Unpack[SubmitOptions],
    ) -> JobView:
        """Runs a failed job again, optionally with another payload or other options.

        Args:
            from_step: Run a durable function again from this step, keeping the earlier results.
            failed_steps: Whether to "repeat" or "keep" a failed step. This is required if the
                function ran further steps after it.
                "force" also repeats work whose idempotency key may be wrong. With a `payload` and
                no `keep_steps`, "repeat" and "keep" give all steps new keys after a possible
                compensation, so a payment may be charged again. "force" keeps the old keys.
            accept_changes: Let a function whose replay has stopped go on with the code as it is.
            keep_steps: With a `payload`, keep the completed steps of a durable function. Otherwise
                they run again, by default with their old idempotency keys.
            dry_run: Change nothing. The answer's `preview` says which work runs again and with
                which keys, as it does after a real retry.
            confirm: The `digest` of the preview that you accept, or "yes" for any preview. A repair
                needs it if it may repeat, skip or strand work.

        Raises:
            Conflict: The job cannot be retried in this way, or the preview needs a confirmation
                that `confirm` does not give. The error may have a `preview`.
        """
        body = (_changes(payload, changes, from_step) or {}) | _failed_steps(failed_steps)
        if accept_changes:
            body["accept_changes"] = True
        if keep_steps:
            body["keep_steps"] = True
        body |= preview_fields(dry_run, confirm)
        path = self._item_path(job_id, "retry")
        view = await self._request(JobView, "POST", path, body or None, replayable=dry_run)
        return warned(view, dry_run)

    async def change(
        self, job_id: str, *, payload: Any = None, **changes: Unpack[SubmitOptions]
    ) -> JobView:
        """Changes the given options of a pending job. Raises Conflict once the job has started."""
        body = _changes(payload, changes) or {}
        try:
            return await self._request(JobView, "PATCH", self._item_path(job_id), body)
        except Conflict as conflict:
            if not conflict.is_repeated:
                raise
            message = "an earlier response was lost, so the job may have been changed before that"
            raise OutcomeUnknown(f"{conflict}; {message}", status=conflict.status) from None

    async def clone(
        self,
        job_id: str,
        *,
        from_step: Name | None = None,
        dry_run: bool = False,
        confirm: str | None = None,
        payload: Any = None,
        **changes: Unpack[SubmitOptions],
    ) -> JobView:
        """Submits a copy of a job, optionally changed. With `from_step`, the copy reuses the
        results of the original's steps before that step. For `dry_run` and `confirm`, see `retry`.
        A dry run returns the original job.

        The copy has no unique key, dependencies, follow-up jobs, release, start time or expiry, and
        its total timeout starts again."""
        body = (_changes(payload, changes, from_step) or {}) | preview_fields(dry_run, confirm)
        path = self._item_path(job_id, "clone")
        return warned(await self._request(JobView, "POST", path, body or None), dry_run)

    async def why(self, job_id: str) -> Why:
        """Explains why a job has not started, or why it started when it did."""
        return await self._request(Why, "GET", self._item_path(job_id, "why"))

    async def public_id(self, job_id: str) -> str:
        """Returns a job's public id, a UUID that cannot be guessed."""
        path = self._item_path(job_id, "public-id")
        return (await self._request(PublicIdAnswer, "GET", path)).public_id

    async def timeline(
        self, job_id: str, *, consistency: Consistency | None = None
    ) -> Sequence[TimelineEvent]:
        """Returns the events in a job's life, oldest first."""
        params, path = {"consistency": consistency}, self._item_path(job_id, "timeline")
        return (await self._request(Timeline, "GET", path, params=params)).events

    async def steps(
        self,
        job_id: str,
        *,
        from_step: Name | None = None,
        consistency: Consistency | None = None,
    ) -> Sequence[SavedStep]:
        """Returns a durable function's finished steps in order of completion, followed by what it
        is waiting for. With `from_step`, returns the steps that a retry from there would repeat."""
        step = None if from_step is None else name_text(from_step)
        params = {"from_step": step, "consistency": consistency}
        path = self._item_path(job_id, "steps")

        async def page_at(cursor: str | None) -> Page[SavedStep]:
            return await self._request(
                Page[SavedStep], "GET", path, params={**params, "after": cursor}
            )

        steps = [each async for each in paginate(page_at) if each.name not in JOB_NOTES]
        return _merge_sleep_records(steps)

    async def logs(
        self, job_id: str, *, consistency: Consistency | None = None
    ) -> Sequence[LogEntry]:
        """Returns the stored log of each attempt."""
        params, path = {"consistency": consistency}, self._item_path(job_id, "logs")
        return (await self._request(Logs, "GET", path, params=params)).items

    async def events(self, job_id: str) -> AsyncIterator[JobEvent]:
        """Yields status changes, progress and log lines live, until the job ends."""
        async for event in follow(self._transport, job_id):
            yield event

    async def result(self, job_id: str, *, consistency: Consistency | None = None) -> Any:
        """Returns the parsed response of `GET /v1/jobs/{id}/result`, without waiting for the
        job."""
        params = {"consistency": consistency}
        return await self._transport.json("GET", self._item_path(job_id, "result"), params=params)

    async def cancel_many(
        self,
        ids: Iterable[str] | None = None,
        *,
        clean_up: bool = True,
        **filters: Unpack[BulkFilters],
    ) -> Sequence[ItemResult]:
        """Cancels by ids or by filter (status, queue, name, tag, metadata, description). For
        `clean_up` see `cancel`."""
        return (await self._bulk("cancel", ids, filters, more=_clean_up(clean_up))).items

    async def retry_many(
        self,
        ids: Iterable[str] | None = None,
        *,
        failed_steps: FailedSteps = "refuse",
        dry_run: bool = False,
        confirm: str | None = None,
        **filters: Unpack[BulkFilters],
    ) -> RetryResults:
        """Runs failed jobs again, by ids or by filter. For the other arguments see `retry`."""
        more = _failed_steps(failed_steps) | preview_fields(dry_run, confirm)
        answer = warned(await self._bulk("retry", ids, filters, more=more), dry_run)
        results = RetryResults(answer.items)
        results.preview = answer.preview or None
        return results

    async def status_many(
        self,
        ids: Iterable[str] | None = None,
        *,
        consistency: Consistency | None = None,
        **filters: Unpack[BulkFilters],
    ) -> Sequence[ItemResult]:
        """Returns the status of many jobs with one request."""
        level = consistency or self._transport.consistency
        return (await self._bulk("status", ids, filters, {"consistency": level})).items

    async def _bulk(
        self,
        verb: str,
        ids: Iterable[str] | None,
        filters: Mapping[str, Any],
        params: Mapping[str, Any] | None = None,
        more: Mapping[str, Any] | None = None,
    ) -> BulkAnswer:
        """Sends a bulk operation. Retries and filtered cancellations are not resent after a lost
        response, because a second response would omit the jobs that the first request changed."""
        id_list = None if ids is None else list(ids)
        selection = _selection(id_list, filters)
        body = payloads.encode_payload(
            {**msgspec.to_builtins(selection), **more} if more else selection
        )
        seconds = ATTEMPT_TIMEOUT_SECONDS if verb == "status" else bulk_timeout_seconds(id_list)
        is_replayable = verb == "status" or (verb == "cancel" and id_list is not None)
        response = await self._transport.request(
            "POST",
            f"/v1/jobs/{verb}",
            body,
            params=params,
            replayable=is_replayable,
            answer_seconds=seconds,
        )
        answer = read(response.body, BulkAnswer, "GET" if verb == "status" else "POST")
        items = answer.items
        if verb == "cancel" and response.is_repeated and id_list is not None:
            statuses = {item.id: item for item in await self.status_many(id_list)}
            cancelled_ids = {each for each, item in statuses.items() if item.status == CANCELLED}
            items = [statuses[item.id] if item.id in cancelled_ids else item for item in items]
        return msgspec.structs.replace(answer, items=items)

    async def erasures(self) -> Sequence[ErasureView]:
        """Returns the past erasures with the ids of their jobs and workflows, oldest first."""
        items = iter_items(self._transport, "/v1/erasures", Page[ErasureView], limit=500)
        return [each async for each in items]


def _merge_sleep_records(steps: list[SavedStep]) -> list[SavedStep]:
    """Merges the two records of a sleep that ran concurrently with other steps. The result has the
    position and time of the wake-up record, and the duration of the first record."""
    merged: dict[bytes | int, SavedStep] = {}
    for position, step in enumerate(steps):
        key = msgspec.json.encode(step.name) if step.kind == "sleep" else position
        first = merged.pop(key, step)
        merged[key] = msgspec.structs.replace(step, seconds=first.seconds, result=first.result)
    return [*merged.values()]


def _clean_up(choice: bool) -> dict[str, Any] | None:
    """Returns the request field. The default is omitted."""
    return None if choice is True else {"clean_up": choice}


def _failed_steps(choice: str) -> dict[str, Any]:
    """Returns the `failed_steps` field. The default is omitted."""
    return {} if choice == "refuse" else {"failed_steps": choice}


def _changes(
    payload: Any, options: Mapping[str, Any], from_step: Name | None = None
) -> dict[str, Any] | None:
    others = {name: value for name, value in options.items() if name != "release"}
    fields = option_fields(others)
    if (release := options.get("release")) is not None:
        fields["release"] = resolve_release_strict(release)
    if from_step is not None:
        fields["from_step"] = from_step
    if payload is not None:
        fields["payload"] = payload
    return fields or None


class DeadLetters(Resource[JobView]):
    """Manages the dead-letter queue: jobs that failed and have no retries left."""

    path, view = "dlq", JobView

    async def list(
        self,
        *,
        queue: str | None = None,
        name: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        consistency: Consistency | None = None,
    ) -> Page[JobView]:
        """Returns one page of dead letters."""
        filters = {"queue": queue, "name": name}
        page = {"limit": limit, "cursor": cursor, "consistency": consistency}
        return await self._request(Page[JobView], "GET", "/v1/dlq", params={**filters, **page})

    async def get(self, job_id: str, *, consistency: Consistency | None = None) -> JobView:
        """Returns the dead letter with this job id."""
        return await self._get(job_id, consistency)

    async def replay(
        self,
        ids: Iterable[str] | None = None,
        *,
        payload: Any = None,
        failed_steps: FailedSteps = "refuse",
        keep_steps: bool = False,
        dry_run: bool = False,
        confirm: str | None = None,
        from_step: Name | None = None,
        **changes: Any,
    ) -> dict[str, Any]:
        """Runs dead letters again, optionally changed. Without `ids`, replays all of them. For
        the other arguments, see `Jobs.retry`."""
        id_list = None if ids is None else list(ids)
        selection = {"all": True} if id_list is None else {"ids": id_list}
        payload = self._with_items(payload)
        body = {**selection, **(_changes(payload, changes, from_step) or {})}
        body |= _failed_steps(failed_steps) | preview_fields(dry_run, confirm)
        if keep_steps:
            body["keep_steps"] = True
        response = await self._transport.json(
            "POST",
            "/v1/dlq/replay",
            body,
            replayable=False,
            answer_seconds=bulk_timeout_seconds(id_list),
        )
        if not dry_run:
            log_warnings(response.get("preview", {}).get("warnings", ()))
        return dict(response)

    async def purge(self, ids: Iterable[str] | None = None) -> int:
        """Deletes dead letters and returns their number. Without `ids`, deletes all of them."""
        id_list = None if ids is None else list(ids)
        body = PurgeRequest(all=True) if id_list is None else PurgeRequest(ids=[*id_list])
        path = "/v1/dlq/purge"
        response = await self._request(
            DeadAnswer,
            "POST",
            path,
            body,
            replayable=False,
            answer_seconds=bulk_timeout_seconds(id_list),
        )
        return response.count
