"""An order of three steps: what was done is undone when a later step fails for good.

make up                      # in one terminal
python examples/order.py     # in another
"""

import asyncio

from quorate import EndedJob, Scheduler, Worker

app = Scheduler(name="orders")
order = app.workflow("order")


@order.task
async def reserve(number: int) -> str:
    print(f"order {number}: reserved")
    return f"shelf-{number}"


@reserve.undo
async def free(job: EndedJob[str]) -> None:
    print(f"{job.output} is free again")


@order.task(after=reserve)
async def charge(shelf: str) -> dict[str, str]:
    print(f"charged for what lies on {shelf}")
    return {"receipt": f"r-{shelf}", "shelf": shelf}


@charge.undo
async def refund(job: EndedJob[dict[str, str]]) -> None:
    print(f"{job.output['receipt']} is paid back")


@order.task(after=charge, max_retries=0)
async def ship(receipt: str, shelf: str) -> str:
    if shelf.endswith("3"):
        raise RuntimeError("the parcel is too large")
    return f"{receipt} is on its way"


async def main() -> None:
    async with Worker(app):
        for number in (1, 2, 3):
            view = await (await order.submit(number)).wait("1min")
            print(f"order {number}: {view.status}, {view.reason or view.step('ship').output}\n")
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
