"""Tasks that run in a container, which imports this module too."""

import logging
from email.message import Message
from urllib.error import HTTPError

import msgspec

from quorate import Context, RetryLater, Scheduler

app = Scheduler("http://127.0.0.1:1", name="shop")
PLACE = {"image": "shop:4", "memory": "64MB"}


class Photo(msgspec.Struct):
    path: str
    width: int = 100


@app.task(kind="container", runs_in=PLACE)
def shrink(photo: Photo, ctx: Context) -> list[object]:
    ctx.progress(0.5, "half")
    logging.getLogger("shop").info("shrinks %s", photo.path)
    ctx.checkpoint({"at": (ctx.last_checkpoint or {"at": 0})["at"] + 1})
    return [photo.path, photo.width, ctx.job_id, ctx.name, ctx.public_id]


@app.task(kind="container", runs_in=PLACE)
async def waits(ctx: Context) -> None:
    raise RetryLater(7, "the printer is busy")


@app.task(kind="container", runs_in=PLACE)
def steps(ctx: Context) -> None:
    ctx.run("step", str)


@app.task(kind="container", runs_in=PLACE)
def breaks(number: int) -> None:
    raise ZeroDivisionError(f"{number} / 0")


@app.task(kind="container", runs_in=PLACE)
def is_refused() -> None:
    headers = Message()
    headers["Retry-After"] = "20"
    raise HTTPError("/", 429, "Too Many Requests", headers, None)
