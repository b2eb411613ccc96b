"""SQLAlchemy with an engine and a scoped session from the import."""

import uuid

from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

from ..declaration import sample


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    cents: Mapped[int]


ENGINE = create_engine("sqlite:///.shop.db", connect_args={"timeout": 30})
Session = scoped_session(sessionmaker(ENGINE))


def create_table() -> None:
    with ENGINE.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer, cents)"
        )


create_table()


@sample(args=([250, 199],))
def book_orders(folder: str, amounts: list[int]) -> int:
    customer = uuid.uuid4().hex
    Session.add_all(Order(customer=customer, cents=cents) for cents in amounts)
    Session.commit()
    total = Session.scalar(select(func.sum(Order.cents)).filter_by(customer=customer))
    Session.remove()
    return total


@sample(
    overlaps=False,
    differs=dict.fromkeys(("direct", "threads", "processes"), "keeps its uncommitted objects"),
)
def leave_an_order_uncommitted(folder: str) -> int:
    left_by_other_jobs = len(Session.new)
    Session.add(Order(customer="ann", cents=1))
    return left_by_other_jobs
