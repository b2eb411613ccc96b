"""Modelled on paperless-ngx: a file is consumed with optional overrides of its metadata.

The upload derives a field in `__post_init__`. Version 2 adds an optional override.
"""

from dataclasses import dataclass, field
from datetime import date
from enum import IntEnum
from pathlib import Path

from tests.compare.incidents import FIXED, OPTIONS, blocking_provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)


class Origin(IntEnum):
    SCANNER = 1
    MAIL = 2


@dataclass
class Upload:
    origin: Origin
    path: Path
    extension: str = field(init=False, default="")

    def __post_init__(self) -> None:
        self.path = Path("/intake", self.path)
        self.extension = self.path.suffix


@dataclass
class Overrides:
    title: str | None = None
    written_on: date | None = None
    custom: dict[int, str | None] = field(default_factory=dict)
    if VERSION == 2:
        owner: int | None = None


@app.task(**OPTIONS)
def consume(upload: Upload, overrides: Overrides | None = None) -> Path:
    effect("consumed", upload, overrides)
    blocking_provider()
    return Path("archive", upload.path.name)


@scenario(incident=["dlq_merge", "jobs_clone", "deploy", "plan"])
async def intake(stage: Stage, incident: str) -> None:
    overrides = Overrides("März", date(2025, 3, 1), {4: None})
    job = await consume.submit(Upload(Origin.MAIL, Path("bill.pdf")), overrides)
    await undergo(stage, incident, job.id, upload={"origin": 1, "path": "bill.tiff"})


@scenario(owner=[None, 7])
async def web_server_is_deployed_first(stage: Stage, owner: int | None) -> None:
    newer = stage.load(version=2)
    await stage.start_worker(release="v1")
    upload = newer.Upload(newer.Origin.SCANNER, Path("bill.pdf"))
    job = await newer.consume.submit(upload, newer.Overrides(owner=owner))
    await stage.settle(10)
    effect("status with the old worker", await job.status())
    await stage.replace_workers(FIXED, release="v2")
    await stage.settle()
