"""A load from PostgreSQL misses no row whose transaction commits after a later one."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from tables_rig import Postgres, Shop, warnings_in

from quorate.contrib.tables import open_transactions
from quorate.contrib.tables.database_connection import READER_NAME
from quorate.errors import NonRetryable
from quorate.tables import copy

pytestmark = pytest.mark.real

INSERT = "INSERT INTO orders DEFAULT VALUES"
BY_ID: dict[str, Any] = {"by": "id"}
BY_TIME: dict[str, Any] = {"by": "updated_at", "key": "id"}
BY_BOTH: dict[str, Any] = {"by": ["updated_at", "id"]}


@pytest.fixture
def slow(pg: Postgres) -> Iterator[Postgres]:
    """A second connection, for the transaction that commits late."""
    pg.run("CREATE TABLE orders (id serial PRIMARY KEY, updated_at timestamptz DEFAULT now())")
    with closing(Postgres(pg.url)) as connection:
        yield connection


def during_the_wait(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Replaces each pause of a waiting load."""
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: action())
    monkeypatch.setattr(open_transactions, "time", clock)


@pytest.mark.parametrize("order", [BY_ID, BY_TIME, BY_BOTH])
def test_a_late_commit_is_loaded(
    order: dict[str, Any], pg: Postgres, slow: Postgres, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit_and_overtake_again() -> None:
        slow.run("COMMIT")
        slow.run(f"BEGIN; {INSERT}")  # The load does not wait for this transaction.
        pg.run(INSERT)

    slow.run(f"BEGIN; {INSERT}")
    pg.run(INSERT)
    during_the_wait(monkeypatch, commit_and_overtake_again)
    copy(pg.table("orders"), shop.target, **order)
    assert shop.loaded() == [1, 2]
    slow.run("COMMIT")
    copy(pg.table("orders"), shop.target, **order)
    assert shop.loaded() == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("order", "first", "then"),
    [
        (BY_TIME, "SELECT 1", INSERT),
        (BY_ID, "SELECT nextval('orders_id_seq')", "INSERT INTO orders (id) VALUES (1)"),
    ],
)
def test_a_transaction_may_take_its_value_before_it_writes(
    order: dict[str, Any], first: str, then: str,
    pg: Postgres, slow: Postgres, shop: Shop, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    slow.run(f"BEGIN; {first}")
    pg.run(INSERT)
    during_the_wait(monkeypatch, lambda: slow.run(f"{then}; COMMIT"))
    copy(pg.table("orders"), shop.target, **order)
    assert shop.loaded() == [1, 2]


def test_a_role_that_may_only_read_sees_the_open_transactions(
    pg: Postgres, slow: Postgres, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    role = "pg_read_all_data"  # It has no right to the statistics of other roles.
    slow.run(f"BEGIN; {INSERT}")
    pg.run(INSERT)
    during_the_wait(monkeypatch, lambda: slow.run("COMMIT"))
    separator = "&" if "?" in pg.url else "?"
    copy(f"{pg.url}{separator}options=-crole%3D{role}#orders", shop.target, by="id")
    assert shop.loaded() == [1, 2]


@pytest.mark.parametrize(("order", "name"), [(BY_ID, "reports"), (BY_TIME, READER_NAME)])
def test_a_transaction_that_cannot_matter_delays_no_load(
    order: dict[str, Any], name: str,
    pg: Postgres, slow: Postgres, shop: Shop, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    slow.run(f"BEGIN; SET LOCAL application_name = '{name}'; SELECT * FROM orders")
    pg.run(INSERT)
    during_the_wait(monkeypatch, lambda: pytest.fail("The load has waited."))
    copy(pg.table("orders"), shop.target, **order)
    assert shop.loaded() == [1]


def test_a_long_transaction_loses_no_row(
    pg: Postgres, slow: Postgres, shop: Shop,
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    monkeypatch.setattr(open_transactions, "WAIT_SECONDS_MAX", 0)
    process = f"process {slow.connection.info.backend_pid}"
    slow.run(f"BEGIN; {INSERT}")
    pg.run(INSERT)
    with pytest.raises(TimeoutError, match=process) as raised:
        copy(pg.table("orders"), f"{shop.target}_by_id", **BY_ID)
    assert not isinstance(raised.value, NonRetryable)
    assert copy(pg.table("orders"), shop.target, **BY_TIME).cursor == {}
    assert shop.loaded() == [2]
    assert process in warnings_in(caplog)
    slow.run("COMMIT")
    copy(pg.table("orders"), f"{shop.target}_by_id", **BY_ID)
    copy(pg.table("orders"), shop.target, **BY_TIME)
    assert shop.loaded() == shop.loaded(table="orders_by_id") == [1, 2]
