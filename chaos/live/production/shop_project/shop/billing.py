"""The shop of the scenario `full`: it adds invoices, which submit a job, and exports.

As a program, it holds a lock until the file `unlock` exists.
"""

import asyncio
import time

from quorate import Scheduler, Unavailable

from .tasks import FOLDER, Order, app, record
from .web import ACTIONS, application, new_order

__all__ = ["app", "application"]

hasty = Scheduler(name="shop")  # In a web server, each call has two seconds.
bulk = Scheduler(name="shop", retry_seconds=5)


@app.task(name="send_invoice", queue="billing")
async def send_invoice(order: Order) -> None:
    record("send", order)


@app.task(name="invoice", queue="billing")
async def invoice(order: Order) -> None:
    record("invoice", order)
    await send_invoice.submit(order)


@app.task(name="export")
async def export(order: Order) -> None:
    """Runs until the file `exported` exists. It has retries, so a lost worker would repeat it."""
    record("begin", order)
    while not (FOLDER / "exported").exists():  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    record("end", order)


def bill(orders: list[str]) -> str:
    """Submits an invoice of 1 KB for each order. Returns "accepted", or the error's code."""
    jobs = [
        invoice.job(new_order(order, 1_000), key=order.ljust(200, "-"), keys={"order": order})
        for order in orders
    ]
    try:
        bulk.submit_many_sync(jobs)
    except Unavailable as error:
        return error.code
    return "accepted"


def start_export(order: str) -> None:
    app.submit_sync("export", new_order(order, 200), timeout=3_600)


def submit_hastily(order: str) -> bool:
    """Returns whether the submission was confirmed within a web server's default time."""
    try:
        hasty.submit_sync("notify", new_order(order, 200))
    except Unavailable:
        return False
    return True


ACTIONS.update(bill=bill, export=start_export, submit_hastily=submit_hastily)

if __name__ == "__main__":
    with app.lock("stocktaking", ttl=30):
        record("begin", new_order("lock", 0))
        while not (FOLDER / "unlock").exists():
            time.sleep(0.5)
    record("end", new_order("lock", 0))
    time.sleep(3_600)  # The rig expects its processes to run until it stops them.
