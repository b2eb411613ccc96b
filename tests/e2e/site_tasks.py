"""The Django site of the examples on PostgreSQL, with connections that stay open between jobs."""

import os
import sys
from pathlib import Path

import django  # type: ignore[import-not-found]
from django.conf import settings  # type: ignore[import-not-found]

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "127.0.0.1",
            "PORT": os.environ["SITE_POSTGRES_PORT"],
            "USER": "postgres",
            "NAME": "postgres",
            "CONN_MAX_AGE": None,
            "CONN_HEALTH_CHECKS": True,
        }
    },
)
django.setup()
sys.path.append(str(Path(__file__).parents[2] / "examples"))

from asgiref.sync import sync_to_async  # type: ignore[import-not-found]  # noqa: E402
from django.db import connection  # type: ignore[import-not-found]  # noqa: E402
from django_site import app  # type: ignore[import-not-found]  # noqa: E402


@app.task()
async def ask_async(number: int) -> int:
    """By the thread in which Django runs the queries of async functions."""
    return await sync_to_async(ask)(number)


@app.task()
def ask(number: int) -> int:
    """In a thread of the worker."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s, pg_sleep(0.01)", [number])
        return int(cursor.fetchone()[0])


@app.task(kind="process")
def ask_elsewhere(number: int) -> int:
    """The same in a process."""
    return ask(number)
