"""The backend for `django.tasks`, which submits each enqueued task as a Quorate job. It can defer a
submission until the caller's transactions have committed."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.core import checks
from django.db import connections
from django.tasks import TaskResultStatus, signals
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTaskBackend, TaskResultDoesNotExist
from django.utils import timezone
from msgspec import Struct

from ...clients.job_request_builder import JobRequest, job_request
from ...clients.response_types import JobView
from ...errors import NotFound, QuorateError, Unavailable
from ...extend import compute_keys, signature_of
from ...wire import decoders
from ..outbox.database_drivers import (
    CONNECT_SECONDS,
    Database,
    configure_mysql,
    configure_postgresql,
    configure_sqlite,
    mysql_timeouts,
)
from ..outbox.django_commits import followed_database, hold_in
from ..outbox.held_jobs import HeldJobs
from ..outbox.table import MYSQL, POSTGRESQL, REFUSED, SQLITE, TABLE
from .job_to_task_result import result, result_of
from .options import FOR_WORKERS, options_of, read_options
from .shared_client import scheduler_for
from .task_payloads_and_discovery import (
    Call,
    as_called,
    find_task,
    framework_call,
    job_priority,
    loaded_task,
    name_in,
    new_id,
)

JOB_ID_DIGITS_MAX = 18


class TaskBackend(BaseTaskBackend):
    """Runs Django's tasks on a Quorate cluster.

    `OPTIONS` accepts the fields of `Options`, and default job options such as `max_retries`.
    Invalid options raise InvalidTaskBackend.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        try:
            self.settings = read_options(self.options)
        except (QuorateError, TypeError, ValueError) as error:
            raise InvalidTaskBackend(
                f"the setting TASKS[{alias!r}]['OPTIONS'] is invalid: {error}"
            ) from None
        self.scheduler = scheduler_for(self.settings)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Submits a task, and returns its `TaskResult`.

        Inside a transaction, the job is by default submitted after the commit. With an outbox, it
        is written as part of the transaction.

        Raises:
            QuorateError: The submission failed, for example with `Unavailable`.
        """
        self.validate_task(task)
        now = timezone.now()
        call = Call(
            args=list(args),
            kwargs=dict(kwargs),
            # Truncate to the nodes' milliseconds, so that no task seems to start before this.
            enqueued_at=now.replace(microsecond=now.microsecond // 1000 * 1000),
            priority=task.priority,
            run_after=task.run_after,
            backend=self.alias,
        )
        task_result = result(task, self.alias, "", call)
        # Django has normalised them to JSON types.
        call.args, call.kwargs = task_result.args, task_result.kwargs
        followed = self._followed_database()
        if self.settings.outbox or followed:
            call.id = new_id(task.module_path)
            object.__setattr__(task_result, "id", call.id)
        request = self._request(task, call)
        announce = partial(signals.task_enqueued.send, type(self), task_result=task_result)
        if followed:
            hold_in(followed, HeldJobs(self.scheduler, [request], announce))
            return task_result
        job_id = self._submit(request)
        if call.id is None:
            object.__setattr__(task_result, "id", job_id)
        announce()
        return task_result

    def _followed_database(self) -> str | None:
        """Returns the alias of the database whose commit submits a job that is enqueued now."""
        setting = self.settings.enqueue_on_commit
        if self.settings.outbox or not setting:
            return None
        alias = setting if isinstance(setting, str) else None
        return followed_database(alias, 'set "enqueue_on_commit": "{}" in the OPTIONS of TASKS')

    def _request(self, task: Any, call: Call) -> JobRequest:
        options = dict(self._options(task, call))
        if call.id is not None:
            options |= {"key": call.id, "key_ttl": self.settings.result_ttl}
        request = job_request(task.module_path, call, options)
        declared = framework_call(task.func, task.takes_context)
        request.contract = declared.contract_for(call.args, call.kwargs)
        return request

    def _submit(self, request: JobRequest) -> str:
        if self.settings.outbox is not None:
            return self.scheduler.submit_many_sync([request], outbox=self.settings.outbox)[0].id
        client, thread = self.scheduler.sync_parts()
        return thread.call(client.submit_request(request)).id

    def _options(self, task: Any, call: Call) -> Mapping[str, Any]:
        declared = {k: v for k, v in options_of(task.func).items() if k not in FOR_WORKERS}
        options = {**self.settings.job, **declared}
        values = [*(options.get("keys") or {}).values(), *(options.get("costs") or {}).values()]
        if any(map(callable, values)):
            args = [None, *call.args] if task.takes_context else call.args
            bound = signature_of(task.func).bind(*args, **call.kwargs)
            bound.apply_defaults()
            options = compute_keys(options, bound.arguments, task.module_path)
        options["queue"] = task.queue_name
        # `using(priority=0)` overrides the priority that the task declares.
        if task.priority or getattr(loaded_task(task.module_path), "priority", 0):
            options["priority"] = job_priority(task.priority)
        # With a time in the past the task runs at once, as with other backends.
        if task.run_after is not None and (run_at := _aware(task.run_after)) > timezone.now():
            options["run_at"] = run_at
        return options

    def get_result(self, result_id: str) -> Any:
        """Returns the `TaskResult` with this id, from the cluster or the outbox.

        Raises:
            TaskResultDoesNotExist: This backend has no such result.
            Unavailable: No node responds, and the job is not in the outbox.
        """
        result_id, outbox = str(result_id), self.settings.outbox
        try:
            view = self._find(result_id)
        except Unavailable:  # A job that is still in the outbox can be found anyway.
            outbox_result = outbox and written_result(outbox, result_id, self.alias)
            if not outbox_result:
                raise
            return outbox_result
        if view is None and outbox is not None:
            if (outbox_result := written_result(outbox, result_id, self.alias)) is not None:
                return outbox_result
            view = self._find(result_id)  # It may have been relayed meanwhile.
        task = None if view is None else find_task(view.name)
        if view is None or task is None:
            raise TaskResultDoesNotExist(result_id)
        client, thread = self.scheduler.sync_parts()
        return thread.call(result_of(client, view, task, self.alias))

    async def aget_result(self, result_id: str) -> Any:
        """Returns the same as `get_result`, for async code."""
        uses_database = self.settings.outbox is not None
        return await sync_to_async(self.get_result, thread_sensitive=uses_database)(result_id)

    def _find(self, result_id: str) -> JobView | None:
        """Returns the job with this result id, or None if the cluster does not have it."""
        client, thread = self.scheduler.sync_parts()
        if result_id.isdecimal() and len(result_id) <= JOB_ID_DIGITS_MAX:
            with suppress(NotFound):
                return thread.call(client.jobs.get(result_id))
        elif name := name_in(result_id):
            found = thread.call(client.jobs.list(name=name, key=result_id)).items
            return next(iter(found), None)
        return None

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Checks that the outbox's database exists and that this app is installed (a Django system
        check)."""
        from django.apps import apps
        from django.conf import settings

        alias, setting = self.settings.outbox, f"TASKS[{self.alias!r}]['OPTIONS']['outbox']"
        if alias is None:
            return []
        if alias not in settings.DATABASES:
            defined_aliases = ", ".join(settings.DATABASES)
            return [
                checks.Error(
                    f"{setting}: no database {alias!r} is defined in DATABASES",
                    f"Use one of the defined databases: {defined_aliases}.",
                    id="quorate.E001",
                )
            ]
        if not apps.is_installed("quorate.contrib.django"):
            hint = "Add 'quorate.django' to INSTALLED_APPS; its migration creates the table."
            return [
                checks.Error(
                    f"{setting} needs an outbox table in the database {alias!r}.",
                    hint,
                    id="quorate.E002",
                )
            ]
        return []


def _aware(timestamp: datetime) -> datetime:
    return timezone.make_aware(timestamp) if timezone.is_naive(timestamp) else timestamp


# -- outbox relay and results ----------------------------------------------------------------------
# Connects relays to a project's databases using its settings, and reads results from the
# outbox.

KINDS = {
    "postgresql": (POSTGRESQL, configure_postgresql),
    "mysql": (MYSQL, configure_mysql),  # Django also uses this name for MariaDB.
    "sqlite": (SQLITE, configure_sqlite),
}


def database_of(alias: str) -> Database:
    """Returns the database of an alias. Raises ValueError if it is unknown or not supported."""
    if alias not in connections:
        raise ValueError(
            f"there is no database {alias!r} in Django's settings: DATABASES has "
            f"{', '.join(connections)}"
        )
    vendor = connections[alias].vendor
    if vendor not in KINDS:
        raise ValueError(
            f"the database {alias} uses {vendor}, but the outbox supports only {', '.join(KINDS)}"
        )
    dialect, prepare_connection = KINDS[vendor]

    def connect() -> Any:
        wrapper = connections.create_connection(alias)
        # The relay keeps its connection for ever, so it must not take one from the project's pool.
        options = {**wrapper.settings_dict["OPTIONS"]}
        options.pop("pool", None)
        if dialect is POSTGRESQL:
            options.setdefault("connect_timeout", CONNECT_SECONDS)
        elif dialect is MYSQL:
            options.update(mysql_timeouts())
        wrapper.settings_dict = {**wrapper.settings_dict, "OPTIONS": options}
        return prepare_connection(wrapper.get_new_connection(wrapper.get_connection_params()))

    role = connections[alias].settings_dict["OPTIONS"].get("assume_role")
    return Database(dialect, connect, alias, role or "")


class Written(Struct):
    """The fields of an outbox row that holds a Django task."""

    name: str
    payload: Call
    queue: str = "default"


def written_result(alias: str, result_id: str, backend: str) -> Any:
    """Returns the `TaskResult` of a task whose job is still in the outbox, either waiting or
    refused. Returns None if the outbox has no such job.
    """
    if not result_id.isalnum():
        return None
    with connections[alias].cursor() as cursor:
        cursor.execute(
            f"SELECT job, batch, error FROM {TABLE} WHERE job LIKE %s",
            [f'%"unique_key":"{result_id}"%'],
        )
        row = cursor.fetchone()
    if row is None:
        return None
    job, batch, error = row
    outbox_job = decoders.decode(job, type=Written)
    call, task = outbox_job.payload, find_task(outbox_job.name)
    if task is None or call.backend != backend:
        return None
    result_fields = {}
    if batch.startswith(REFUSED):
        task_error = TaskError(
            exception_class_path="quorate.errors.ValidationError", traceback=error
        )
        result_fields = {"status": TaskResultStatus.FAILED, "errors": [task_error]}
    task = as_called(task, call, outbox_job.queue, backend)
    return result(task, backend, result_id, call, **result_fields)
