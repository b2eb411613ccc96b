"""Tasks whose arguments have aliases, defaults, factories and computed fields."""

from dataclasses import dataclass, field
from datetime import date
from uuid import UUID, uuid4

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from quorate import Context
from tests.compare.incidents import INCIDENTS, OPTIONS, blocking_provider, provider, undergo
from tests.compare.program import application, effect, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
TOKEN = setting("token", "old token")
CENTS_PER_EURO = 1 if setting("version", 1) == 1 else 100


class Payout(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)

    amount: int
    pay_on: date = Field(default_factory=lambda: date(2026, 1, 1))


@dataclass
class Posting:
    euros: int
    cents: int = 0
    reference: UUID = field(default_factory=uuid4)

    def __post_init__(self) -> None:
        self.cents = self.euros * CENTS_PER_EURO


@app.task(**OPTIONS)
async def pay(payout: Payout) -> None:
    effect("payout", payout.amount, str(payout.pay_on))
    await provider()


@app.task(**OPTIONS)
def post(posting: Posting) -> None:
    effect("cents", posting.cents)
    effect("reference", posting.reference)
    blocking_provider()


@app.task(**OPTIONS)
async def synchronize(ctx: Context, account: int, token: str = TOKEN) -> None:
    await ctx.run("download", effect, "download", account, token)
    await ctx.run("convert", provider)
    await ctx.run("upload", effect, "upload", account, token)


@scenario(incident=INCIDENTS)
async def aliases(stage: Stage, incident: str) -> None:
    job = await pay.submit(Payout(amount=5, pay_on=date(2026, 3, 1)))
    (date_field,) = {*(await stage.client.jobs.get(job.id)).payload} - {"amount"}
    await undergo(stage, incident, job.id, amount=7, **{date_field: "2026-04-15"})


@scenario(incident=INCIDENTS)
async def computed_field(stage: Stage, incident: str) -> None:
    job = await stage.client.submit("post", {"euros": 9})
    await undergo(stage, incident, job.id, euros=8)


@scenario(incident=INCIDENTS)
async def default_from_settings(stage: Stage, incident: str) -> None:
    job = await synchronize.submit(1)
    await undergo(stage, incident, job.id, account=2)


@scenario(begins_on_baseline=True)
async def upgrade(stage: Stage) -> None:
    set_flag("down")
    await stage.start_worker()
    await pay.submit(Payout(amount=5), max_retries=0)
    await stage.client.submit("post", {"euros": 9}, max_retries=0)
    await synchronize.submit(1, max_retries=0)
    await stage.settle()
    set_flag("down", False)
    await stage.upgrade()
    await stage.replace_workers()
    await stage.command("dlq replay --all")
    await stage.settle()
