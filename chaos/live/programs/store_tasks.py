"""Tasks with large values, for a worker that deletes files within seconds instead of minutes."""

from chaos.byte_search import mark
from quorate import Scheduler
from quorate.worker import erased_files, large_file_garbage_collection, large_output_store

LARGE_BYTES = 2 << 20

erased_files.EVERY_SECONDS = 2.0
erased_files.LOCK_SECONDS = 5.0
large_file_garbage_collection.FIRST_SECONDS = 1.0
large_file_garbage_collection.EVERY_SECONDS_MAX = 10.0
large_output_store.HOLD_SECONDS = 16.0

app = Scheduler(name="stores")


@app.task(max_retries=0)
async def large(who: str, text: str) -> str:
    return mark(who, "largeresult").ljust(LARGE_BYTES)


@app.task(kind="process")
def parent(who: str, text: str) -> None:
    large.submit_sync(who, mark(who, "descendant"))
