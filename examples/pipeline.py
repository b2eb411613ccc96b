"""Extract, transform, load: two sources are read side by side, and loaded when both are clean.

make up                         # in one terminal
python examples/pipeline.py     # in another
"""

import asyncio

from quorate import EndedJob, Scheduler, Worker

app = Scheduler(name="nightly")
nightly = app.workflow("nightly")
Rows = list[dict[str, int]]


@nightly.task
async def orders(day: int) -> Rows:
    return [{"customer": n % 3, "cents": 100 * n + day} for n in range(9)]


@nightly.task
async def refunds(day: int) -> Rows:
    return [{"customer": 1, "cents": -day}]


@nightly.task(after=[orders, refunds])
async def totals(orders: Rows, refunds: Rows) -> dict[str, int]:
    found: dict[str, int] = {}
    for row in orders + refunds:
        name = f"c{row['customer']}"
        found[name] = found.get(name, 0) + row["cents"]
    return found


@nightly.task(after=totals)
async def load(totals: dict[str, int]) -> int:
    print("loaded", totals)
    return len(totals)


@nightly.task(after=load.failed, handles_failure=False)
async def alert(job: EndedJob) -> None:
    print("somebody has to look at this:", job.error_message)


async def main() -> None:
    async with Worker(app):
        run = await nightly.submit(7)
        print(f"{await run.result('1min')} customers; see: quorate workflows show {run.id}")
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
