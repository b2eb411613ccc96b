"""Orders of a shop go into a warehouse each night: what is new or has changed since the last one.

pip install duckdb
make up                          # in one terminal
python examples/warehouse.py     # in another: two nights. By schedule: quorate worker warehouse:app
"""

import asyncio
import sqlite3
from contextlib import closing
from typing import Any

from quorate import Scheduler, Worker
from quorate.tables import Loaded, Query, copy

SHOP = "sqlite:///shop.db"  # postgresql://reader@db/shop in production
WAREHOUSE = "duckdb:///warehouse.db"
REVENUE = """
    SELECT ordered_at::DATE AS day, country, count(*) AS orders, sum(amount) AS revenue
    FROM orders WHERE status <> 'cancelled' GROUP BY ALL ORDER BY ALL
"""

app = Scheduler(name="warehouse")


def clean(order: dict[str, Any]) -> dict[str, Any] | None:
    if order["email"].endswith("@shop.example"):  # our own tests
        return None
    if order["cents"] < 0:
        raise ValueError("a negative amount")  # the row goes to quorate_rejected, with this reason
    order["email"] = order["email"].strip().lower()
    order["amount"] = order.pop("cents") / 100
    return order


@app.cron("0 3 * * *", id="warehouse", timezone="Europe/Berlin", overlap="skip")
@app.task(timeout="2h", max_retries=5)
def load_orders() -> Loaded:
    """A retry goes on where the last attempt has died. Some transactions of the shop take long, so
    what it has changed an hour before the last load is looked at again."""
    done = copy(
        f"{SHOP}#orders",
        f"{WAREHOUSE}#orders",
        by="updated_at",
        key="id",
        late="1h",
        transform=clean,
        types={"amount": "DECIMAL(12, 2)"},
    )
    copy(Query(WAREHOUSE, REVENUE), "revenue.parquet")
    return done


def sell(*orders: tuple[int, str, str, int, str, str, str]) -> None:
    with closing(sqlite3.connect("shop.db")) as shop:
        shop.execute(
            "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, email TEXT, country TEXT, "
            "cents INTEGER, status TEXT, ordered_at TIMESTAMP, updated_at TIMESTAMP)"
        )
        shop.executemany("REPLACE INTO orders VALUES (?, ?, ?, ?, ?, ?, ?)", orders)
        shop.commit()


async def main() -> None:
    first, second = "2026-05-01 10:00:00", "2026-05-02 09:30:00"
    nights = (
        [
            (1, "Ann@Example.org ", "DE", 4_990, "paid", first, first),
            (2, "bob@example.org", "FR", 1_250, "paid", first, first),
            (3, "robot@shop.example", "DE", 100, "paid", first, first),
        ],
        [
            (2, "bob@example.org", "FR", 1_250, "cancelled", first, second),
            (4, "eve@example.org", "DE", 2_000, "paid", second, second),
            (5, "dan@example.org", "DE", -500, "paid", second, second),
        ],
    )
    async with Worker(app):
        for number, orders in enumerate(nights, 1):
            sell(*orders)
            done = await (await load_orders.submit()).result("5min")
            print(f"night {number}:", done)
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
