"""Modelled on GOV.UK Notify: a failed text message moves to a queue for retries.

After the last retry, the task records the failure itself. It uses the Celery-compatible API.
"""

import asyncio
from uuid import UUID

from quorate.celery import Celery, Task
from quorate.celery.exceptions import MaxRetriesExceededError
from tests.compare.incidents import blocking_provider
from tests.compare.program import effect, scenario, set_flag
from tests.compare.stage import Stage

app = Celery("messages")


class Undeliverable(Exception):
    pass


@app.task(name="text", bind=True, max_retries=2, default_retry_delay=1, queue="texts")
def text(self: Task, message: UUID) -> None:
    effect("try", message, self.request.retries, self.request.delivery_info["routing_key"])
    try:
        blocking_provider()
    except ConnectionError:
        try:
            self.retry(queue="again")
        except MaxRetriesExceededError as error:
            effect("given up", message)
            raise Undeliverable("no provider") from error


@scenario(mode=["plain"], real=True, lists_jobs=False, event=["recovery", "replay", "revocation"])
async def outage(stage: Stage, event: str) -> None:
    set_flag("down")
    await stage.start_worker(queues=["texts"], slots=1, grace=30)
    result = await asyncio.to_thread(text.delay, UUID(int=1))
    [first_try] = await stage.jobs(queue="texts")
    await app.scheduler.handle(first_try.id).wait(100)
    if event == "revocation":
        await asyncio.to_thread(result.revoke)
    set_flag("down", event == "replay")
    await stage.replace_workers(queues=["again"], slots=1, grace=30)
    await stage.settle()
    if event == "replay":
        set_flag("down", False)
        await stage.command("dlq replay --all")
        await stage.settle()
    effect("state", await asyncio.to_thread(lambda: result.state))
    await stage.stop_workers()
