"""A request stores an order with SQLAlchemy, and submits its job after the commit."""

import asyncio
import os
from contextlib import suppress

from sqlalchemy import create_engine, event, func, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

URL = os.environ["COMPARE_POSTGRESQL"].replace("postgresql:", "postgresql+psycopg:")

app = application()
primary = create_engine(URL)
replica = create_engine(URL)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


@app.task()
def confirm(request: str) -> None:
    effect(f"confirmation of {request}", "sent")


def place(session: Session) -> None:
    session.add(Order())
    session.flush()
    confirm.after_commit(session).submit_sync(session.info["request"])


def rollback(session: Session) -> None:
    place(session)
    session.rollback()


def rolled_back_savepoint(session: Session) -> None:
    with suppress(KeyError), session.begin_nested():
        place(session)
        raise KeyError


def failed_read_on_replica(session: Session) -> None:
    with suppress(DBAPIError):
        session.execute(select(text("1 / 0")), bind_arguments={"bind": replica})
    place(session)


def failed_statement_after_write(session: Session) -> None:
    place(session)
    with suppress(DBAPIError):
        session.execute(select(text("1 / 0")))


def in_listener(session: Session) -> None:
    event.listen(session, "before_commit", place)


def raising_listener(session: Session) -> None:
    event.listen(session, "after_commit", lambda _: 1 / 0)
    place(session)


REQUESTS = [
    place,
    rollback,
    rolled_back_savepoint,
    failed_read_on_replica,
    failed_statement_after_write,
    in_listener,
    raising_listener,
]


def serve(stage: Stage) -> None:
    for request in REQUESTS:
        name = request.__name__
        Base.metadata.drop_all(primary)
        Base.metadata.create_all(primary)
        session = Session(primary, info={"request": name})
        with stage.may_refuse(f"commit of {name}"), session:
            request(session)
            session.commit()
        with Session(primary) as reader:
            effect(f"rows of {name}", reader.scalar(select(func.count(Order.id))))


@scenario(real=True, lists_jobs=False)
async def requests(stage: Stage) -> None:
    await stage.start_worker()
    await asyncio.to_thread(serve, stage)
    await stage.settle()
