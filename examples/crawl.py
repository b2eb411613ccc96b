"""A crawl that asks each site for one page at a time, however many workers there are.

make up                      # in one terminal
python examples/crawl.py     # in another
"""

import asyncio
from collections import Counter

from quorate import Scheduler, Worker

SITES = ("news.example", "shop.example", "wiki.example")

app = Scheduler(name="crawl")
busy: Counter[str] = Counter()


@app.task
async def fetch(site: str, page: int) -> str:
    busy[site] += 1
    assert busy[site] == 1, f"two pages of {site} at a time"
    await asyncio.sleep(0.01)
    busy[site] -= 1
    return f"{site}/{page}"


async def main() -> None:
    async with Worker(app, slots=20):
        handles = [
            await fetch.submit({"site": site, "page": page}, locks=[site])
            for page in range(10)
            for site in SITES
        ]
        pages = [await handle.result("1min") for handle in handles]
        print(f"{len(pages)} pages of {len(SITES)} sites, one at a time from each")
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
