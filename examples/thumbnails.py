"""A job for each of a thousand pictures, and one report when all of them are over.

make up                           # in one terminal
python examples/thumbnails.py     # in another
"""

import asyncio

from quorate import EndedJob, Scheduler, Worker

PICTURES = 1_000

app = Scheduler(name="thumbnails")
thumbnails = app.workflow("thumbnails")


@thumbnails.task
async def find(folder: str) -> list[str]:
    return [f"{folder}/{number}.jpg" for number in range(PICTURES)]


@thumbnails.task(each=find, max_parallel=200, max_retries=0)
async def shrink(path: str) -> None:
    if path.endswith("99.jpg"):
        raise ValueError(f"{path} is no picture")


@thumbnails.task(after=shrink.ended)
async def report(shrink: EndedJob) -> str:
    counts = shrink.output
    return (
        f"{counts['completed']} of {counts['total']}; first error: {counts['errors'][0]['error']}"
    )


async def main() -> None:
    async with Worker(app, slots=100):
        run = await thumbnails.submit("/photos")
        view = await run.wait("2min")
        print(view.step("report").output)
        print(f"when it is mended: quorate workflows retry {run.id} --failed")
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
