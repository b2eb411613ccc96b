"""APScheduler 4 on PostgreSQL: producers add jobs, and a worker in another process runs them."""

from __future__ import annotations

import asyncio
import sys

import kit
from apscheduler import AsyncScheduler, SchedulerRole
from apscheduler.datastores.sqlalchemy import SQLAlchemyDataStore
from apscheduler.eventbrokers.asyncpg import AsyncpgEventBroker
from sqlalchemy import text as sql
from sqlalchemy.ext.asyncio import create_async_engine

TASKS = {name: kit.coroutine(name) for name in kit.TASKS}


async def run(name: str, *arguments: object) -> None:
    await TASKS[name](*arguments)


async def main() -> None:
    engine = create_async_engine(kit.URL.replace("postgresql:", "postgresql+asyncpg:"))
    store, events = SQLAlchemyDataStore(engine), AsyncpgEventBroker.from_async_sqla_engine(engine)

    async def left() -> int:
        async with engine.connect() as connection:
            return int((await connection.execute(sql("SELECT count(*) FROM jobs"))).scalar_one())

    role = SchedulerRole.worker
    async with AsyncScheduler(store, events, role=role, max_concurrent_jobs=100) as scheduler:
        if kit.IS_FIRST:
            for name in kit.TASKS:
                await scheduler.configure_task(name, func=run, max_running_jobs=None)
        if sys.argv[1:] == ["work"]:
            await scheduler.run_until_stopped()
        else:
            await kit.produce_async(
                lambda name, arguments: scheduler.add_job(name, args=(name, *arguments)), left
            )


if __name__ == "__main__":
    # The task is stored by its module's name, which must be the same in both processes.
    from apscheduler_peer import main as main_by_name

    asyncio.run(main_by_name())
