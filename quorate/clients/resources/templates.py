"""`client.templates`: versioned, parameterised definitions of jobs, schedules and workflows."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import msgspec

from ...errors import Conflict
from ...wire.repairs import YES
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
    add_activation_counts,
    version_before,
)
from ...wire.workflows import WorkflowView
from .. import payloads
from ..child_jobs import track_children
from ..durations import Duration, to_seconds
from ..handle import Handle
from ..replayed_submissions import as_replay, is_replaying
from ..response_types import read
from .base import CrudResource
from .repair_requests import warned
from .workflows import Run
lazy from ..client import Client

CREATED = 201

ACTIVATION_SECONDS = 60.0  # An activation may update thousands of jobs.


class Templates(CrudResource[TemplateView]):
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
        """Stores a new version of a template and activates it, unless it is a `draft`. In the
        definition, `{"$param": "day"}` stands for the value of the parameter `day`."""
        fields = {
            "job": job,
            "schedule": schedule,
            "workflow": workflow,
            "parameters": parameters,
            "description": description,
            "reason": reason,
            "draft": draft,
            "if_version": if_version,
        }
        return await self._put(name, {k: v for k, v in fields.items() if v is not None})

    async def _put(self, name: str, body: object) -> TemplateView:
        return await self._define(TemplateView, "PUT", self._item_path(name), body)

    async def version(self, name: str, version: int | str) -> TemplateView:
        """Returns one version of a template, by number or tag."""
        return await self._request(
            TemplateView, "GET", self._item_path(name), params={"version": str(version)}
        )

    async def history(self, name: str) -> TemplateHistory:
        """Returns a template's versions and activations, newest first."""
        return await self._request(TemplateHistory, "GET", self._item_path(name, "history"))

    async def diff(
        self, name: str, before: int | str | None = None, after: int | str | None = None
    ) -> TemplateDiff:
        """Compares two versions. By default, compares the active version with its predecessor."""
        params = {"before": before, "after": after}
        return await self._request(
            TemplateDiff, "GET", self._item_path(name, "diff"), params=params
        )

    async def plan(self, name: str, content: TemplateContent | Mapping[str, Any]) -> TemplateDiff:
        """Returns what `set` would change with this content, without storing anything."""
        return await self._define(TemplateDiff, "POST", self._item_path(name, "plan"), content)

    async def compare(
        self, digests: Mapping[str, str], *, source: str | None = None
    ) -> ComparedTemplates:
        """Finds the templates whose stored content differs from `digests` (name -> digest). With
        `source`, compares against the content that this application last declared."""
        body = CompareRequest(dict(digests), source)
        return await self._request(ComparedTemplates, "POST", "/v1/templates/compare", body)

    async def bring(self, name: str, content: bytes, source: str) -> TemplateView:
        """Stores a template that the application `source` declares. Declaring the same content
        again changes nothing, even if another version was activated since."""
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
        confirm: str | None = None,
    ) -> ActivatedTemplate:
        """Activates `version`, by default the previously active one. Calling it twice goes back two
        versions. It restores parameters and options, never the code of a task.

        Raises Conflict if there is no earlier version.
        """
        if version is None:
            history = await self.history(name)
            version = version_before(history)
            if not version:
                raise Conflict(
                    f"template {name} cannot be rolled back, because no other version of it was "
                    "active before. A version holds parameters and options, never code: to undo a "
                    "change to the task's code, deploy the earlier release of its workers"
                )
            if_version = if_version or history.activations[0].version
        # Without it, a resent request could revert somebody else's change.
        elif if_version is None:
            if_version = (await self.get(name)).active_version or None
        return await self.activate(
            name,
            version,
            reason=reason,
            if_version=if_version,
            pending=pending,
            replay_failed=replay_failed,
            confirm=confirm,
        )

    async def delete(self, name: str, *, if_version: int | None = None) -> None:
        """Deletes a template. Jobs, schedules and workflows created from it remain."""
        params = {"if_version": if_version}
        await self._transport.request("DELETE", self._item_path(name), params=params)

    async def activate(
        self,
        name: str,
        version: int | str,
        *,
        reason: str = "",
        if_version: int | None = None,
        pending: bool = False,
        replay_failed: bool = False,
        confirm: str | None = None,
    ) -> ActivatedTemplate:
        """Makes a version the active one, by number or tag.

        Args:
            pending: Also apply the version to pending jobs.
            replay_failed: Also replay the jobs that failed since this version was replaced.
            confirm: The digest of the replay's preview, or "yes" for any preview.

        Raises:
            Conflict: The replay needs a confirmation, or another version was activated before all
                jobs were updated.
        """
        body = ActivateRequest(
            version=version,
            reason=reason,
            if_version=if_version,
            pending=pending,
            replay_failed=replay_failed,
            confirm=confirm,
        )
        total = part = warned(await self._activate(name, body), dry_run=False)
        if confirm is not None and total.preview is not None and total.preview.needs_confirmation:
            confirm = YES  # The accepted preview has covered the jobs of all requests.
        while part.more:
            next_request = ActivateRequest(
                version=total.version,
                reason=reason,
                if_version=total.version,
                pending=pending,
                replay_failed=replay_failed,
                confirm=confirm if confirm == YES else None,
            )
            part = await self._activate(name, next_request)
            total = add_activation_counts(total, part)
        return total

    async def _activate(self, name: str, body: ActivateRequest) -> ActivatedTemplate:
        return await self._request(
            ActivatedTemplate,
            "POST",
            self._item_path(name, "activate"),
            body,
            answer_seconds=ACTIVATION_SECONDS,
        )

    async def tag(self, name: str, tag: str, version: int | str) -> TemplateView:
        """Points a tag at a version. A tagged version is never pruned."""
        return await self._request(
            TemplateView, "PUT", self._item_path(name, "tags", tag), TagRequest(version)
        )

    async def untag(self, name: str, tag: str) -> None:
        """Deletes a tag."""
        await self._transport.request("DELETE", self._item_path(name, "tags", tag))

    async def share(self, name: str, *tenants: str) -> TemplateView:
        """Replaces the list of tenants that may use the template. "*" means all tenants."""
        body = ShareRequest([*tenants])
        return await self._request(TemplateView, "PUT", self._item_path(name, "sharing"), body)

    async def preview(
        self,
        name: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        version: int | str | None = None,
    ) -> FilledAnswer:
        """Returns the template filled in with `parameters`, without submitting anything."""
        body = FillRequest(dict(parameters or {}), version)
        return await self._request(FilledAnswer, "POST", self._item_path(name, "preview"), body)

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
        """Fills in the template and submits it. Returns a `Handle` for a job, a `Run` for a
        workflow, or a `ScheduleView` for a schedule."""
        body = FillRequest(
            self._with_items(dict(parameters or {})),
            version,
            key,
            run_at,
            None if delay is None else to_seconds(delay),
        )
        path = self._item_path(name, "submit")
        with as_replay(is_replaying()):
            response = await self._transport.request(
                "POST", path, payloads.encode_payload(body), may_arrive_late=True
            )
        created = read(response.body, dict[str, Any], "POST")
        client = self._client
        if "steps" in created:
            view = read(response.body, WorkflowView, "POST")
            track_children(client.workflows._cancel_all, [(view.id, key)])
            return Run(client.workflows, view.id, view)
        if "schedule_id" in created and "attempt" not in created:
            return read(response.body, ScheduleView, "POST")
        handle = Handle[Any](client, created["job_id"])
        handle.is_new = response.status == CREATED
        track_children(client.jobs.cancel_many, [(handle.id, key)])
        return handle
