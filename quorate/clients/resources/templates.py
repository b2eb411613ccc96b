"""/v1/templates: jobs, schedules and workflows that are defined once, in versions."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import Conflict
from ...wire.schedules import ScheduleView
from ...wire.templates import (
    ActivatedTemplate,
    ActivateRequest,
    ComparedTemplates,
    CompareRequest,
    FilledAnswer,
    FillRequest,
    ShareRequest,
    TagRequest,
    TemplateContent,
    TemplateDiff,
    TemplateHistory,
    TemplateRequest,
    TemplateView,
    version_before,
    with_more,
)
from ...wire.workflows import WorkflowView
from .. import payloads
from ..durations import Duration, to_seconds
from ..handle import Handle
from ..offspring import claim
from ..views import read
from .base import Named
from .workflows import Run

if TYPE_CHECKING:
    from ..client import Client


CREATED = 201

ACTIVATION_SECONDS = 60.0  # thousands of jobs may follow


class Templates(Named[TemplateView]):
    path, view, request = "templates", TemplateView, TemplateRequest

    def __init__(self, client: Client) -> None:
        super().__init__(client.transport)
        self._client = client

    async def set(  # type: ignore[override]  # with types that programs can be checked by
        self,
        name: str,
        *,
        job: Mapping[str, Any] | None = None,
        schedule: Mapping[str, Any] | None = None,
        workflow: Mapping[str, Any] | None = None,
        parameters: Mapping[str, Mapping[str, Any]] | None = None,
        description: str = "",
        reason: str = "",
        draft: bool = False,
        if_version: int | None = None,
    ) -> TemplateView:
        """Stores what makes a job, schedule or workflow, with `{"$param": "day"}` where a value
        goes, and uses it from now on; a `draft` only later."""
        said = {
            "job": job, "schedule": schedule, "workflow": workflow, "parameters": parameters,
            "description": description, "reason": reason, "draft": draft, "if_version": if_version,
        }  # fmt: skip
        return await self._put(name, {k: v for k, v in said.items() if v is not None})

    async def version(self, name: str, version: int | str) -> TemplateView:
        """One version, by its number or a tag."""
        return await self._ask(
            TemplateView, "GET", self._at(name), params={"version": str(version)}
        )

    async def history(self, name: str) -> TemplateHistory:
        """Its versions, and when each was used: the newest first."""
        return await self._ask(TemplateHistory, "GET", self._at(name, "history"))

    async def diff(
        self, name: str, before: int | str | None = None, after: int | str | None = None
    ) -> TemplateDiff:
        """What is different between two versions: the one before the active one, and that."""
        params = {"before": before, "after": after}
        return await self._ask(TemplateDiff, "GET", self._at(name, "diff"), params=params)

    async def plan(self, name: str, content: TemplateContent | Mapping[str, Any]) -> TemplateDiff:
        """What `set` with this content would change; nothing is stored."""
        return await self._ask(TemplateDiff, "POST", self._at(name, "plan"), content)

    async def compare(
        self, digests: Mapping[str, str], *, source: str | None = None
    ) -> ComparedTemplates:
        """Which of them are not stored like this, by the digests of their content. `source`: an
        application; compared is what that has brought last."""
        body = CompareRequest(dict(digests), source)
        return await self._ask(ComparedTemplates, "POST", "/v1/templates/compare", body)

    async def bring(self, name: str, content: bytes, source: str) -> TemplateView:
        """Stores what an application declares. What it has brought last changes nothing when it
        comes again, whatever version is used by now."""
        body = {**msgspec.json.decode(content), "source": source}
        return await self._put(name, body)

    async def rollback(
        self,
        name: str,
        version: int | str | None = None,
        *,
        reason: str = "",
        if_version: int | None = None,
        pending: bool = False,
        replay_failed: bool = False,
    ) -> ActivatedTemplate:
        """`activate`, without a version of the one that was used before: called twice, it goes back
        by two. Conflict if there is none. It restores parameters and options, never the code of a
        task."""
        if version is None:
            history = await self.history(name)
            version = version_before(history)
            if not version:
                raise Conflict(
                    f"no other version of template {name} was used before. A version holds "
                    "parameters and options, never code: to undo a change to the task's code, "
                    "deploy the earlier release of its workers"
                )
            if_version = if_version or history.activations[0].version
        elif if_version is None:  # else a repeated request would take back what others do meanwhile
            if_version = (await self.get(name)).active_version or None
        return await self.activate(
            name, version, reason=reason, if_version=if_version, pending=pending,
            replay_failed=replay_failed,
        )  # fmt: skip

    async def delete(self, name: str, *, if_version: int | None = None) -> None:
        """Deletes it; what was made of it stays."""
        params = {"if_version": if_version}
        await self._transport.request("DELETE", self._at(name), params=params)

    async def activate(
        self,
        name: str,
        version: int | str,
        *,
        reason: str = "",
        if_version: int | None = None,
        pending: bool = False,
        replay_failed: bool = False,
    ) -> ActivatedTemplate:
        """Uses this version from now on, by its number or a tag. `pending`: for what waits, too;
        `replay_failed`: and for the jobs that have failed since it was replaced. Conflict if
        somebody has chosen another version before all have followed."""
        body = ActivateRequest(version, reason, if_version, pending, replay_failed)
        told = part = await self._activate(name, body)
        while part.more:
            rest = ActivateRequest(told.version, reason, told.version, pending, replay_failed)
            part = await self._activate(name, rest)
            told = with_more(told, part)
        return told

    async def _activate(self, name: str, body: ActivateRequest) -> ActivatedTemplate:
        return await self._ask(
            ActivatedTemplate, "POST", self._at(name, "activate"), body,
            answer_seconds=ACTIVATION_SECONDS,
        )  # fmt: skip

    async def tag(self, name: str, tag: str, version: int | str) -> TemplateView:
        """Lets a tag stand for a version, which is kept as long as it does."""
        return await self._ask(
            TemplateView, "PUT", self._at(name, "tags", tag), TagRequest(version)
        )

    async def untag(self, name: str, tag: str) -> None:
        """Takes a tag away."""
        await self._transport.request("DELETE", self._at(name, "tags", tag))

    async def share(self, name: str, *tenants: str) -> TemplateView:
        """These tenants may use it, and no others; `*`: all."""
        body = ShareRequest([*tenants])
        return await self._ask(TemplateView, "PUT", self._at(name, "sharing"), body)

    async def preview(
        self,
        name: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        version: int | str | None = None,
    ) -> FilledAnswer:
        """What it makes of these values; nothing is submitted."""
        body = FillRequest(dict(parameters or {}), version)
        return await self._ask(FilledAnswer, "POST", self._at(name, "preview"), body)

    async def submit(
        self,
        name: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        version: int | str | None = None,
        key: str | None = None,
        run_at: datetime | None = None,
        delay: Duration | None = None,
    ) -> Handle[Any] | Any:
        """Makes of it what it is for: a job, whose handle is returned, or a workflow, whose run is,
        or a schedule, which is. `Any`, as the cluster knows which."""
        body = FillRequest(
            dict(parameters or {}), version, key, run_at,
            None if delay is None else to_seconds(delay),
        )  # fmt: skip
        path = self._at(name, "submit")
        response = await self._transport.request("POST", path, payloads.encode(body))
        made = response.json()
        client = self._client
        if "steps" in made:
            view = read(response.body, WorkflowView)
            claim(client.workflows._cancel_all, [(view.id, key)])
            return Run(client.workflows, view.id, view)
        if "schedule_id" in made and "attempt" not in made:
            return read(response.body, ScheduleView)
        handle = Handle[Any](client, made["job_id"])
        handle.is_new = response.status == CREATED
        claim(client.jobs.cancel_many, [(handle.id, key)])
        return handle
