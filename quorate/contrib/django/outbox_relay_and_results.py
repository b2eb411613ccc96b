"""Connects relays to a project's databases using its settings, and reads results from the
outbox."""

from __future__ import annotations

from typing import Any

import msgspec
from django.db import connections
from msgspec import Struct

from ..outbox.database_drivers import Database, mysql_timeouts, of_mysql, of_postgresql, of_sqlite
from ..outbox.database_urls import CONNECT_SECONDS
from ..outbox.table import MYSQL, POSTGRESQL, REFUSED, SQLITE, TABLE
from .django_tasks_imports import TaskError, TaskResultStatus
from .job_to_task_result import result
from .task_payloads_and_discovery import Call, as_called, find_task

KINDS = {
    "postgresql": (POSTGRESQL, of_postgresql),
    "mysql": (MYSQL, of_mysql),  # Django also uses this name for MariaDB.
    "sqlite": (SQLITE, of_sqlite),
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
    dialect, prepared = KINDS[vendor]

    def connect() -> Any:
        ours = connections.create_connection(alias)
        # The relay keeps its connection for ever, so it must not take one from the project's pool.
        options = {**ours.settings_dict["OPTIONS"]}
        options.pop("pool", None)
        if dialect is POSTGRESQL:
            options.setdefault("connect_timeout", CONNECT_SECONDS)
        elif dialect is MYSQL:
            options.update(mysql_timeouts())
        ours.settings_dict = {**ours.settings_dict, "OPTIONS": options}
        return prepared(ours.get_new_connection(ours.get_connection_params()))

    role = connections[alias].settings_dict["OPTIONS"].get("assume_role")
    return Database(dialect, connect, alias, role or "")


class Written(Struct):
    """The fields of an outbox row that holds a Django task."""

    name: str
    payload: Call
    queue: str = "default"


def written_result(alias: str, result_id: str, backend: str) -> Any:
    """Returns the result of a task whose job is waiting or refused in the outbox, or None."""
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
    written = msgspec.json.decode(job, type=Written)
    call, task = written.payload, find_task(written.name)
    if task is None or call.backend != backend:
        return None
    known = {}
    if batch.startswith(REFUSED):
        task_error = TaskError(
            exception_class_path="quorate.errors.ValidationError", traceback=error
        )
        known = {"status": TaskResultStatus.FAILED, "errors": [task_error]}
    task = as_called(task, call, written.queue, backend)
    return result(task, backend, result_id, call, **known)
