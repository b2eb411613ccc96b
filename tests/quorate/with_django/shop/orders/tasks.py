"""Tasks of Django."""

import asyncio

from django.contrib.auth.models import User
from django.tasks import task

from quorate.django import job_options


class Refused(Exception):
    """One of the project's own."""


@task
def count(more: int = 0) -> int:
    return User.objects.count() + more


@task(queue_name="mail", takes_context=True)
async def greet(context, name: str) -> str:
    await asyncio.sleep(0)
    return f"{name}, you are {await User.objects.acount()}: {context.task_result.id}"


@task(takes_context=True)
@job_options(max_retries=1, retry={"strategy": "fixed", "base_seconds": 0.01})
def fail(context, times: int) -> list[str]:
    if context.attempt <= times:
        raise Refused(f"attempt {context.attempt}\nof {times}")
    return [error.exception_class.__name__ for error in context.task_result.errors]


@task
def odd() -> object:
    return lambda: None
