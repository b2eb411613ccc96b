"""The service's tables. Run this module once, to create them and two customers."""

import asyncio
import os
import secrets
from uuid import UUID

from sqlalchemy import ForeignKey
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from quorate.outbox import outbox_table

engine = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
Session = async_sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"

    name: Mapped[str] = mapped_column(primary_key=True)
    plan: Mapped[str]  # "free" or "paid"
    token: Mapped[str] = mapped_column(unique=True, default=secrets.token_urlsafe)


class Mail(Base):
    __tablename__ = "mails"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(ForeignKey("customers.name"))


class SentMail(Base):
    __tablename__ = "sent_mails"

    id: Mapped[UUID] = mapped_column(ForeignKey("mails.id"), primary_key=True)
    text: Mapped[str]
    approved_by: Mapped[str]


outbox_table(Base.metadata)


async def main() -> None:
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    customers = [Customer(name="ann", plan="free"), Customer(name="ben", plan="paid")]
    async with Session.begin() as session:
        session.add_all(customers)
    for customer in customers:
        print(customer.name, f"http://127.0.0.1:8080/sign-in?token={customer.token}")
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(main())
