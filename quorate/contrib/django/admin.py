"""Shows jobs in Django's admin: a filtered list, a detail page, and cancel and retry actions.

Jobs are read from the cluster page by page. The templates escape their content.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, get_args
from urllib.parse import urlencode

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path, reverse

from ...clients.client import Client
from ...clients.response_types import ItemResult, JobView, Page
from ...errors import AccessDenied, NotFound, QuorateError
from ...wire.jobs import Status
from .models import Job
from .shared_client import clusters
from .task_payloads_and_discovery import loaded

PAGE_JOBS = 50
FILTERS = ("status", "queue", "name")
ACTIONS: dict[str, tuple[str, Callable[[Client, list[str]], Any]]] = {
    "cancel": ("cancelled", lambda client, ids: client.jobs.cancel_many(ids)),
    "retry": ("started again", lambda client, ids: client.jobs.retry_many(ids)),
}
REFUSALS_SHOWN_MAX = 5  # Refusals that are shown individually.


class JobAdmin(admin.ModelAdmin):
    """The admin for jobs. It replaces every view of `ModelAdmin` that would query the database."""

    def has_add_permission(self, request: HttpRequest, *_: Any) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, *_: Any) -> bool:
        return False

    def get_urls(self) -> list[Any]:
        """Returns the list and detail URLs, under the names that the admin's index and log
        expect."""

        admin_view = self.admin_site.admin_view
        return [
            path("", admin_view(self.changelist_view), name="quorate_job_changelist"),
            path("<str:job_id>/change/", admin_view(self.job_view), name="quorate_job_change"),
        ]

    # -- the list --------------------------------------------------------------------------------

    def changelist_view(
        self, request: HttpRequest, extra_context: Mapping[str, Any] | None = None
    ) -> HttpResponse:
        """Shows one page of jobs, selected by the `cursor` parameter, and handles bulk actions."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        if request.method == "POST":
            self._act(request, request.POST.getlist("job"))
            return HttpResponseRedirect(request.get_full_path())
        filter_values = {name: request.GET.get(name) or None for name in FILTERS}
        page: Page[JobView] = Page([], None)
        queues: Sequence[str] = ()
        try:
            page, queues = self._ask(
                request, partial(_fetch_page, filter_values, request.GET.get("cursor"))
            )
        except (QuorateError, ValueError) as error:
            self._show_error(request, error)
        names = {*loaded(), *(job.name for job in page.items)}
        choices = {
            "status": get_args(Status),
            "queue": sorted({*queues, *filter(None, [filter_values["queue"]])}),
            "name": sorted({*names, *filter(None, [filter_values["name"]])}),
        }
        filters = [
            ("task" if n == "name" else n, _filter_choices(request, n, choices[n])) for n in FILTERS
        ]
        if len(clusters()) > 1:
            filters.append(
                ("backend", _filter_choices(request, "backend", list(clusters()), is_any=False))
            )
        context = {
            "title": "Jobs",
            "jobs": page.items,
            "filters": filters,
            "next": page.next_cursor and _query_string(request, cursor=page.next_cursor),
            "is_first": "cursor" not in request.GET,
            "first": _query_string(request, cursor=None),
        }
        return self._answer(request, "list", context, extra_context)

    # -- one job ---------------------------------------------------------------------------------

    def job_view(self, request: HttpRequest, job_id: str) -> HttpResponse:
        """Shows a job with its arguments, error, log and attempts."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        if request.method == "POST":
            self._act(request, [job_id])
            return HttpResponseRedirect(request.get_full_path())
        try:
            details = self._ask(request, partial(_fetch_details, job_id))
        except (QuorateError, ValueError) as error:
            self._show_error(request, error)
            if isinstance(error, NotFound):
                return HttpResponseRedirect(
                    reverse(f"{self.admin_site.name}:quorate_job_changelist")
                )
            details = {}
        return self._answer(request, "job", {"title": f"Job {job_id}", **details})

    # -- what both need --------------------------------------------------------------------------

    def _ask(self, request: HttpRequest, call: Callable[[Client], Any]) -> Any:
        schedulers = clusters()
        scheduler = schedulers.get(request.GET.get("backend", "")) or next(
            iter(schedulers.values())
        )
        client, thread = scheduler.sync_parts()
        return thread.call(call(client))

    def _show_error(self, request: HttpRequest, error: Exception) -> None:
        messages.error(request, f"The request to Quorate failed: {error}")

    def _act(self, request: HttpRequest, ids: list[str]) -> None:
        """Cancels or retries jobs, and reports the outcome as admin messages."""
        if not self.has_change_permission(request):
            raise PermissionDenied
        action = request.POST.get("action", "")
        if action not in ACTIONS or not ids:
            messages.warning(request, "Select at least one job and an action.")
            return
        past_tense, apply_action = ACTIONS[action]
        try:
            results: Sequence[ItemResult] = self._ask(
                request, lambda client: apply_action(client, ids)
            )
        except (QuorateError, ValueError) as error:
            self._show_error(request, error)
            return
        changed = [each for each in results if each.ok]
        for each in changed:
            self.log_change(request, Job(id=each.id), past_tense.capitalize())
        if changed:
            messages.success(request, f"{len(changed)} {past_tense}.")
        refused = [each for each in results if not each.ok]
        for each in refused[:REFUSALS_SHOWN_MAX]:
            messages.warning(request, f"Job {each.id} was not changed: {each.detail or each.code}")
        if len(refused) > REFUSALS_SHOWN_MAX:
            messages.warning(
                request, f"{len(refused) - REFUSALS_SHOWN_MAX} more jobs were refused."
            )

    def _answer(
        self, request: HttpRequest, name: str, *contexts: Mapping[str, Any] | None
    ) -> HttpResponse:
        context = {
            **self.admin_site.each_context(request),
            "opts": self.opts,
            "may_change": self.has_change_permission(request),
            "backend": _query_string(request, **dict.fromkeys((*FILTERS, "cursor"))),
        }
        for each in contexts:
            context |= each or {}
        request.current_app = self.admin_site.name
        return TemplateResponse(request, f"admin/quorate/job/{name}.html", context)


async def _fetch_page(
    filter_values: Mapping[str, str | None], cursor: str | None, client: Client
) -> tuple[Page[JobView], list[str]]:
    page = await client.jobs.list(
        status=filter_values["status"],
        queue=filter_values["queue"],
        name=filter_values["name"],
        cursor=cursor,
        limit=PAGE_JOBS,
    )
    return page, [queue.name for queue in await client.queues.list()]


async def _fetch_details(job_id: str, client: Client) -> dict[str, Any]:
    job = await client.jobs.get(job_id)
    details = {
        "job": job,
        "payload": _json_text(job.payload),
        "output": _json_text(job.output),
        "may_act": not job.finished or job.status == "failed",
        "timeline": await client.jobs.timeline(job_id),
        "why": "" if job.finished else (await client.jobs.why(job_id)).explanation,
    }
    try:
        return {**details, "logs": await client.jobs.logs(job_id)}
    except AccessDenied:  # The API key may not see logs.
        return details


def _json_text(value: Any) -> str:
    return "" if value is None else json.dumps(value, indent=2, ensure_ascii=False)


def _query_string(request: HttpRequest, **changes: str | None) -> str:
    """Returns this page's query string with changed parameters. None removes a parameter."""
    params = {**request.GET.dict(), **changes}
    return "?" + urlencode({name: value for name, value in params.items() if value})


def _filter_choices(
    request: HttpRequest, name: str, values: Sequence[str], *, is_any: bool = True
) -> list[dict[str, Any]]:
    """Returns the choices of a filter, in the format of the admin's filter template."""
    selected = request.GET.get(name) or ("" if is_any else values[0])
    choices = [*([("", "All")] if is_any else []), *((value, value) for value in values)]
    return [
        {
            "selected": value == selected,
            "query_string": _query_string(request, **{name: value, "cursor": None}),
            "display": text,
        }
        for value, text in choices
    ]


admin.site.register(Job, JobAdmin)
