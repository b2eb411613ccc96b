"""/v1/jobs and /v1/dlq: jobs, and those that failed for good."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any, Unpack

import msgspec

from ...errors import Conflict, OutcomeUnknown
from ...wire.base import Page
from ...wire.dead_letters import DeadAnswer, PurgeRequest
from ...wire.durable import Name, SavedStep, name_text
from ...wire.jobs import FailedSteps, JobView, LogEntry, Logs, Timeline, TimelineEvent, Why
from ...wire.many_jobs import BulkAnswer, BulkRequest, ItemResult, JobFilterRequest
from .. import payloads
from ..connection.repeated import or_done
from ..pages import walk
from ..releases import known_release
from ..requests import SubmitOptions, option_fields
from ..transport import ATTEMPT_TIMEOUT_SECONDS, Consistency
from ..views import read
from .base import Resource, seconds_for
from .events import JobEvent, follow

CANCELLED = "cancelled"


def _selection(ids: Iterable[str] | None, filters: Mapping[str, Any]) -> BulkRequest:
    """The body of a bulk operation: exactly one of ids or filter."""
    chosen = {name: value for name, value in filters.items() if value is not None}
    if (ids is None) == (not chosen):
        raise ValueError(
            "give either ids or at least one of status, queue, name, tag, metadata, description"
        )
    if ids is None:
        return BulkRequest(filter=JobFilterRequest(**chosen))
    return BulkRequest(ids=list(ids))


def pairs_of(metadata: Mapping[str, str] | None) -> list[str] | None:
    """As they stand in an address, where each is one text."""
    return None if metadata is None else [f"{name}:{value}" for name, value in metadata.items()]


class Jobs(Resource[JobView]):
    """/v1/jobs"""

    path, view = "jobs", JobView

    async def get(
        self, job_id: str, *, wait: float | None = None, consistency: Consistency | None = None
    ) -> JobView:
        """A job; with `wait` (seconds) the answer comes when it is finished or time is up."""
        params = {"wait": None if not wait else round(wait, 3), "consistency": consistency}
        return await self._ask(
            JobView, "GET", self._at(job_id), params=params, answer_seconds=10.0 + (wait or 0.0)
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
        limit: int | None = None,
        cursor: str | None = None,
        consistency: Consistency | None = None,
    ) -> Page[JobView]:
        """One page of jobs, newest first as the server orders them. `description`: words that are
        in it. `key` with `name`: the job that has it, as long as it is taken."""
        filters = {
            "status": status,
            "queue": queue,
            "name": name,
            "tag": tag,
            "metadata": pairs_of(metadata),
            "description": description,
            "unique_key": key,
        }
        page = {"limit": limit, "cursor": cursor, "consistency": consistency}
        return await self._ask(Page[JobView], "GET", "/v1/jobs", params={**filters, **page})

    async def iterate(self, **filters: Any) -> AsyncIterator[JobView]:
        """All jobs that `list` would page through."""
        async for item in walk(lambda cursor: self.list(cursor=cursor, **filters)):
            yield item

    async def cancel(self, job_id: str) -> JobView:
        """Cancels one job. Conflict when it is finished already."""
        change = self._ask(JobView, "POST", self._at(job_id, "cancel"))
        return await or_done(change, lambda: self.get(job_id), lambda job: job.status == CANCELLED)

    async def retry(
        self,
        job_id: str,
        *,
        from_step: Name | None = None,
        failed_steps: FailedSteps = "refuse",
        payload: Any = None,
        **changes: Unpack[SubmitOptions],
    ) -> JobView:
        """Runs a failed job again, optionally changed; Conflict when it is no dead letter. What its
        function had done before `from_step` is kept: see `steps`. If the function ran further steps
        after a failed step, `failed_steps` has to say whether to "repeat" or "keep" that step."""
        body = (_changes(payload, changes, from_step) or {}) | _failed_steps(failed_steps) or None
        return await self._ask(JobView, "POST", self._at(job_id, "retry"), body, replayable=False)

    async def change(
        self, job_id: str, *, payload: Any = None, **changes: Unpack[SubmitOptions]
    ) -> JobView:
        """Changes a job before it runs; what is left out stays. Conflict once it has started."""
        body = _changes(payload, changes) or {}
        try:
            return await self._ask(JobView, "PATCH", self._at(job_id), body)
        except Conflict as refused:
            if not refused.is_repeated:
                raise
            told = "an answer was lost, so it may have been changed before that"
            raise OutcomeUnknown(f"{refused}; {told}", status=refused.status) from None

    async def clone(
        self,
        job_id: str,
        *,
        from_step: Name | None = None,
        payload: Any = None,
        **changes: Unpack[SubmitOptions],
    ) -> JobView:
        """A new job like this one, optionally changed. It begins with what the other's function had
        done before `from_step`."""
        body = _changes(payload, changes, from_step)
        return await self._ask(JobView, "POST", self._at(job_id, "clone"), body)

    async def why(self, job_id: str) -> Why:
        """What keeps the job from starting, or why it ran when it did."""
        return await self._ask(Why, "GET", self._at(job_id, "why"))

    async def timeline(
        self, job_id: str, *, consistency: Consistency | None = None
    ) -> Sequence[TimelineEvent]:
        """What happened to the job, oldest first."""
        params, path = {"consistency": consistency}, self._at(job_id, "timeline")
        return (await self._ask(Timeline, "GET", path, params=params)).events

    async def steps(
        self,
        job_id: str,
        *,
        from_step: Name | None = None,
        consistency: Consistency | None = None,
    ) -> Sequence[SavedStep]:
        """What the job's function has behind it, in the order in which it ended, and at last what
        it waits for. With `from_step` what a retry from there would do again."""
        step = None if from_step is None else name_text(from_step)
        params = {"from_step": step, "consistency": consistency}
        path = self._at(job_id, "steps")

        async def page_at(cursor: str | None) -> Page[SavedStep]:
            return await self._ask(Page[SavedStep], "GET", path, params={**params, "after": cursor})

        return _each_sleep_once([step async for step in walk(page_at)])

    async def logs(
        self, job_id: str, *, consistency: Consistency | None = None
    ) -> Sequence[LogEntry]:
        """The kept log of each attempt."""
        params, path = {"consistency": consistency}, self._at(job_id, "logs")
        return (await self._ask(Logs, "GET", path, params=params)).items

    async def events(self, job_id: str) -> AsyncIterator[JobEvent]:
        """State, progress and log lines as they come, to the end of the job."""
        async for event in follow(self._transport, job_id):
            yield event

    async def result(self, job_id: str, *, consistency: Consistency | None = None) -> Any:
        """The answer of /v1/jobs/{id}/result as it is."""
        params = {"consistency": consistency}
        return await self._transport.json("GET", self._at(job_id, "result"), params=params)

    async def cancel_many(
        self, ids: Iterable[str] | None = None, **filters: Any
    ) -> Sequence[ItemResult]:
        """Cancels by ids or by filter (status, queue, name, tag, metadata, description)."""
        return await self._bulk("cancel", ids, filters)

    async def retry_many(
        self,
        ids: Iterable[str] | None = None,
        *,
        failed_steps: FailedSteps = "refuse",
        **filters: Any,
    ) -> Sequence[ItemResult]:
        """Runs failed jobs again, by ids or by filter. For `failed_steps` see `retry`."""
        return await self._bulk("retry", ids, filters, more=_failed_steps(failed_steps))

    async def status_many(
        self,
        ids: Iterable[str] | None = None,
        *,
        consistency: Consistency | None = None,
        **filters: Any,
    ) -> Sequence[ItemResult]:
        """The status of many jobs in one request."""
        level = consistency or self._transport.consistency
        return await self._bulk("status", ids, filters, {"consistency": level})

    async def _bulk(
        self,
        verb: str,
        ids: Iterable[str] | None,
        filters: Mapping[str, Any],
        params: Mapping[str, Any] | None = None,
        more: Mapping[str, Any] | None = None,
    ) -> Sequence[ItemResult]:
        """A second request would not tell what the first has done to jobs that fit a filter."""
        chosen = None if ids is None else list(ids)
        selection = _selection(chosen, filters)
        body = payloads.encode({**msgspec.to_builtins(selection), **more} if more else selection)
        seconds = ATTEMPT_TIMEOUT_SECONDS if verb == "status" else seconds_for(chosen)
        is_known = verb == "status" or (verb == "cancel" and chosen is not None)
        response = await self._transport.request(
            "POST", f"/v1/jobs/{verb}", body, params=params, replayable=is_known,
            answer_seconds=seconds,
        )  # fmt: skip
        items = read(response.body, BulkAnswer).items
        if verb == "cancel" and response.is_repeated and chosen is not None:
            now = {item.id: item for item in await self.status_many(chosen)}
            is_done = {each for each, item in now.items() if item.status == CANCELLED}
            items = [now[item.id] if item.id in is_done else item for item in items]
        return items


def _each_sleep_once(steps: list[SavedStep]) -> list[SavedStep]:
    """A sleep beside other steps has a second record, which only says when the function woke up.
    The result has that record's place and time, and the duration from the first record."""
    merged: dict[bytes | int, SavedStep] = {}
    for position, step in enumerate(steps):
        key = msgspec.json.encode(step.name) if step.kind == "sleep" else position
        first = merged.pop(key, step)
        merged[key] = msgspec.structs.replace(step, seconds=first.seconds, result=first.result)
    return [*merged.values()]


def _failed_steps(choice: str) -> dict[str, Any]:
    """The default is left out, because nodes of earlier releases do not know the field."""
    return {} if choice == "refuse" else {"failed_steps": choice}


def _changes(
    payload: Any, options: Mapping[str, Any], from_step: Name | None = None
) -> dict[str, Any] | None:
    others = {name: value for name, value in options.items() if name != "release"}
    fields = option_fields(others)
    if (release := options.get("release")) is not None:
        fields["release"] = known_release(release)
    if from_step is not None:
        fields["from_step"] = from_step
    if payload is not None:
        fields["payload"] = payload
    return fields or None


class DeadLetters(Resource[JobView]):
    """/v1/dlq: jobs that failed for good."""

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
        """One page of dead jobs."""
        filters = {"queue": queue, "name": name}
        page = {"limit": limit, "cursor": cursor, "consistency": consistency}
        return await self._ask(Page[JobView], "GET", "/v1/dlq", params={**filters, **page})

    async def get(self, job_id: str, *, consistency: Consistency | None = None) -> JobView:
        """One dead job."""
        return await self._get(job_id, consistency)

    async def replay(
        self,
        ids: Iterable[str] | None = None,
        *,
        payload: Any = None,
        failed_steps: FailedSteps = "refuse",
        **changes: Any,
    ) -> dict[str, Any]:
        """Runs dead jobs again (all of them without ids), optionally changed. For `failed_steps`
        see `Jobs.retry`."""
        chosen = None if ids is None else list(ids)
        selection = {"all": True} if chosen is None else {"ids": chosen}
        body = {**selection, **(_changes(payload, changes) or {}), **_failed_steps(failed_steps)}
        answer = await self._transport.json(
            "POST", "/v1/dlq/replay", body, replayable=False, answer_seconds=seconds_for(chosen)
        )
        return dict(answer)

    async def purge(self, ids: Iterable[str] | None = None) -> int:
        """Forgets dead jobs (all of them without ids); how many."""
        chosen = None if ids is None else list(ids)
        body = PurgeRequest(all=True) if chosen is None else PurgeRequest(ids=[*chosen])
        path = "/v1/dlq/purge"
        answer = await self._ask(
            DeadAnswer, "POST", path, body, replayable=False, answer_seconds=seconds_for(chosen)
        )
        return answer.count
