"""Durable functions with undos, random values and providers that deduplicate by key."""

from quorate import Context, EndedJob, NonRetryable, SyncContext, current
from tests.compare.incidents import INCIDENTS, OPTIONS, blocking_provider, provider, undergo
from tests.compare.program import application, effect, effects, scenario, set_flag
from tests.compare.stage import Stage

app = application()


def send(request: str, *values: object) -> int:
    """Returns the number of the request."""
    effect(request, *values, current().step_key)
    return len(effects()[request])


@app.task(**OPTIONS)
async def provision(ctx: Context, customer: str, host: str) -> int:
    with_undo = ctx.with_options(undo=lambda machine: send("delete", machine))
    machine = await with_undo.run("create", send, "create", customer)
    await ctx.run("install", send, "install", machine)
    await ctx.run("dns", provider)
    await ctx.run("announce", send, "announce", host)
    return machine


def charge(card: str) -> None:
    send("charge", card)
    if card == "expired":
        raise NonRetryable("the card was declined")
    blocking_provider()


@app.task(**OPTIONS)
def checkout(ctx: SyncContext, order: int, card: str) -> None:
    ctx.run("reserve", send, "reserve", order)
    ctx.run("charge", charge, card)


@app.task()
async def book_room(guest: str) -> str:
    effect("room", "booked", guest)
    return guest


@book_room.undo
async def free_room(job: EndedJob) -> None:
    effect("room", "freed", job.output)


@app.task(**OPTIONS)
async def travel(ctx: Context, guest: str, nights: int) -> None:
    trace = await ctx.uuid()
    await ctx.call("room", book_room, guest)
    await ctx.run("flight", provider)
    await ctx.run("confirm", effect, "confirm", nights, trace)


@scenario(incident=INCIDENTS)
async def step_with_undo(stage: Stage, incident: str) -> None:
    job = await provision.submit("ann", "a.example")
    await undergo(stage, incident, job.id, host="b.example")


@scenario(incident=INCIDENTS)
async def call_with_undo(stage: Stage, incident: str) -> None:
    job = await travel.submit("ann", 2)
    await undergo(stage, incident, job.id, nights=3)


@scenario(incident=INCIDENTS)
async def blocking_function(stage: Stage, incident: str) -> None:
    job = await checkout.submit(7, "visa")
    await undergo(stage, incident, job.id, card="amex")


REPAIRS = {
    "merge": 'dlq replay --merge {"card":"visa"}',
    "merge_and_repeat": 'dlq replay --merge {"card":"visa"} --failed-steps repeat',
    "from_first": "jobs retry --from reserve",
    "from_failed": "jobs retry --from charge",
    "keep": "jobs retry --failed-steps keep",
    "accept_changes": "jobs retry --accept-changes",
}


@scenario(repair=REPAIRS, card=["expired", "amex"])
async def failed_charge(stage: Stage, repair: str, card: str) -> None:
    set_flag("down")
    await stage.start_worker()
    job = await checkout.submit(7, card)
    await stage.settle()
    set_flag("down", False)
    await stage.command(REPAIRS[repair], job.id)
    await stage.settle()
