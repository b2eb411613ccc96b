"""24 photos in five sizes each, on all cores: every photo is resized in a process of its own.

pip install pillow
make up                       # in one terminal
python examples/photos.py     # in another; more workers share the work: quorate worker photos:app
"""

import asyncio
import os
import tempfile
import time
from pathlib import Path

from PIL import Image

from quorate import Context, EndedJob, Scheduler, Worker

WIDTHS = (1600, 1200, 800, 400, 200)

app = Scheduler(name="photos")
photos = app.workflow("photos")


@photos.task
def find(folder: str) -> list[str]:
    return [str(path) for path in sorted(Path(folder).glob("*.jpg"))]


@photos.task(each=find, kind="process", timeout="1m")
def resize(path: str, ctx: Context) -> list[str]:
    """Does again what a lost worker has done: the same files, with the same names."""
    made = []
    with Image.open(path) as photo:
        for width in WIDTHS:
            target = Path(path).with_name(str(width)) / Path(path).name
            target.parent.mkdir(exist_ok=True)
            height = photo.height * width // photo.width
            photo.resize((width, height), Image.Resampling.LANCZOS).save(target)
            made.append(str(target))
            ctx.progress(len(made) / len(WIDTHS), f"{width} wide")
    return made


@photos.task(after=resize.ended)
def report(resize: EndedJob) -> str:
    counts = resize.output
    return f"{counts['completed']} of {counts['total']} photos in {len(WIDTHS)} sizes"


def take_photos(folder: str, count: int, width: int = 2400) -> None:
    photo = Image.radial_gradient("L").resize((width, width * 2 // 3)).convert("RGB")
    for number in range(count):
        photo.rotate(15 * number).save(Path(folder, f"{number:02}.jpg"))


async def main(count: int = 24, width: int = 2400) -> None:
    with tempfile.TemporaryDirectory() as folder:
        take_photos(folder, count, width)
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
        async with Worker(app, processes=cores):
            started = time.monotonic()
            run = await photos.submit(folder)
            view = await run.wait("5min")
        print(view.step("report").output, f"on {cores} cores, {time.monotonic() - started:.1f} s")
        print(len(list(Path(folder).glob("*/*.jpg"))), "files")
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
