"""DBOS on PostgreSQL. DBOS is a library: the functions run in the process that starts them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import kit
from dbos import DBOS

LANES = 32
DBOS(
    config={
        "name": "peers",
        "system_database_url": kit.URL,
        "sys_db_pool_size": LANES,
        "log_level": "WARNING",
    }
)


@DBOS.step()
def step(number: int, index: int) -> int:
    return kit.step(number, index)


@DBOS.workflow()
def ten_steps(number: int) -> int:
    return sum([step(number, index) for index in range(kit.STEPS)])


async def main() -> None:
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(LANES) as pool:
        await kit.run_functions(lambda number: loop.run_in_executor(pool, ten_steps, number), LANES)


if __name__ == "__main__":
    DBOS.launch()
    asyncio.run(main())
