"""A session reads from a replica in autocommit mode, and submits a job after its commit."""

import asyncio

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task()
def confirm() -> None: ...


def view(steps: str) -> None:
    primary = create_engine("sqlite://")
    replica = create_engine("sqlite://", isolation_level="AUTOCOMMIT")

    class Routing(Session):
        def get_bind(self, mapper=None, *, clause=None, **options):
            return replica if str(clause).startswith("SELECT") else primary

    with Routing() as session:
        session.execute(text("SELECT 1"))
        confirm.after_commit(session).submit_sync()
        for step in steps.split("_"):
            if step == "write":
                session.execute(text("CREATE TABLE orders (id)"))
            else:
                getattr(session, step)()


@scenario(real=True, steps=["close", "commit", "write_commit", "write_rollback"])
async def read_first(stage: Stage, steps: str) -> None:
    await stage.start_worker()
    with stage.may_refuse("view"):
        await asyncio.to_thread(view, steps)
    await stage.settle()
    effect("jobs", len(await stage.jobs()))
