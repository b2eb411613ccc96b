"""Modelled on Warehouse (PyPI): each job has its own transaction and reports metrics.

Hooks supply both. The task's credentials are a default argument from the worker's settings.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from quorate import Context, current
from tests.compare.incidents import OPTIONS, blocking_provider, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
TOKEN = setting("token", "first token")
writes: ContextVar[list[str]] = ContextVar("writes")


@contextmanager
def transaction() -> Iterator[None]:
    token = writes.set([])
    try:
        yield
    except BaseException as error:
        effect("transaction", "rollback", type(error).__name__)
        raise
    else:
        effect("transaction", "commit", writes.get())
    finally:
        writes.reset(token)


app.hooks.job_scope(transaction)


@app.hooks.after_job
def count(ctx: Context, error: BaseException | None) -> None:
    effect("metric", ctx.attempt, ctx.failures, ctx.stop_reason, type(error).__name__)


@app.task(**OPTIONS)
def purge(project: str, token: str = TOKEN) -> None:
    writes.get().append(project)
    effect("purge", project, token, current().public_id)
    blocking_provider()


@app.task(**OPTIONS)
async def purge_async(project: str, token: str = TOKEN) -> None:
    writes.get().append(project)
    effect("purge", project, token, current().public_id)
    await provider()


@scenario(
    task=["purge", "purge_async"],
    incident=["timeout", "jobs_cancel", "other_settings", "dlq_merge", "jobs_retry"],
)
async def cache_purge(stage: Stage, task: str, incident: str) -> None:
    job = await app.submit(task, {"project": "left-pad"})
    await undergo(stage, incident, job.id, project="right-pad")
