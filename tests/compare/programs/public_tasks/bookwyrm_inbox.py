"""Modelled on BookWyrm: an inbox task gets federated activities of several types.

The models have aliases, a discriminator and extra fields. Version 2 knows one more activity.
"""

from datetime import datetime
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, HttpUrl

from tests.compare.incidents import FIXED, OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()


class Activity(BaseModel):
    model_config = ConfigDict(extra="allow", populate_by_name=True)
    actor: HttpUrl
    vocabulary: str | list[str] = Field("streams", alias="@context")


class Follow(Activity):
    type: Literal["Follow"] = "Follow"


class Review(Activity):
    type: Literal["Review"] = "Review"
    stars: float = Field(ge=0, le=5)
    published: datetime
    book: str | None = Field(None, alias="inReplyTo")


class Move(Activity):
    type: Literal["Move"] = "Move"


Known = Follow | Review if setting("version", 1) == 1 else Follow | Review | Move
ACTOR = "https://books.example/ann"
REVIEW = {
    "type": "Review",
    "actor": ACTOR,
    "stars": 4,
    "published": "2025-12-24T18:00:00+01:00",
    "sensitive": False,
}


@app.task(**OPTIONS)
async def receive(activity: Annotated[Known, Field(discriminator="type")]) -> Known:
    effect("activity", activity.model_dump_json(by_alias=True, exclude_unset=True))
    await provider()
    return activity


@scenario(form=["model", "json"], incident=["nothing", "dlq_merge", "plan", "deploy"])
async def review(stage: Stage, form: str, incident: str) -> None:
    job = await receive.submit(Review(**REVIEW) if form == "model" else REVIEW)
    await undergo(stage, incident, job.id, inReplyTo="book/7")
    with stage.may_refuse("outcome"):
        effect("result", (await job.result(timeout=5)).model_dump_json())


@scenario()
async def unknown_activity(stage: Stage) -> None:
    with stage.may_refuse("six stars"):
        await receive.submit(REVIEW | {"stars": 6})
    await stage.client.submit("receive", {"type": "Move", "actor": ACTOR})
    await stage.start_worker(release="v1")
    await stage.settle(20)
    await stage.replace_workers(FIXED, release="v2")
    await stage.command("dlq replay --all")
    await stage.settle()
