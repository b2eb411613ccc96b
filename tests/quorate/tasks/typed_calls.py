"""Read by mypy, never run: a mistake that it stopped seeing would be an unused `type: ignore`."""

import msgspec

from quorate import (
    Batch,
    Context,
    EndedJob,
    Handle,
    JobView,
    Scheduler,
    SyncClient,
    SyncContext,
    SyncHandle,
    Task,
)

app = Scheduler(name="shop")


class Order(msgspec.Struct):
    number: int


@app.task()
async def one(order: Order) -> str: ...  # type: ignore[empty-body]
@app.task(queue="x")
def two(photo: str, width: int) -> bytes: ...  # type: ignore[empty-body]
@app.task()
def optional(photo: str, width: int = 200) -> bytes: ...  # type: ignore[empty-body]
@app.cron("0 3 * * *")
@app.task()
async def aware(order: Order, ctx: Context) -> int: ...  # type: ignore[empty-body]
@app.task()
async def both(photo: str, width: int, ctx: Context) -> int: ...  # type: ignore[empty-body]
@app.task()
async def late(photo: str, width: int = 3, *, ctx: Context) -> int: ...  # type: ignore[empty-body]
@app.task()
async def middle(photo: str, ctx: Context, width: int = 3) -> int: ...  # type: ignore[empty-body]
@app.task()
async def keywords(photo: str, *, width: int = 3, ctx: Context) -> None: ...
@app.task()
async def default(photo: str = "", ctx: Context | None = None) -> None: ...
@app.task()
async def loose(photo: str, data: object) -> None: ...
@app.task()
async def first(ctx: Context, photo: str, width: int = 3) -> int: ...  # type: ignore[empty-body]
@app.task()
async def refund(order: int, job: EndedJob) -> None: ...
@app.task(on_failure=refund.job(7))
async def many_parts(a: str, b: int, c: int = 1, d: int = 1) -> None: ...
@app.task()
async def nothing() -> None: ...
@app.task()
def alert(job: EndedJob) -> None: ...
@app.task(on_failure=alert)
def page(job: EndedJob, ctx: Context) -> None: ...
@app.task(on_failure=page.job(queue="urgent"))
def notify(team: str, level: int, job: EndedJob) -> None: ...


def follow_up_jobs() -> None:
    nothing.job(on_success=alert.job(), on_failure=notify.job("shop", 1))
    notify.job("shop", "high")  # type: ignore[arg-type]


# If `job` were a protocol, mypy would not finish inferring the type of this list.
callables = [lambda: one.job(Order(1)), one.job]


@app.task(batch=Batch(size=10))
async def many(orders: list[Order]) -> list[str]: ...  # type: ignore[empty-body]


async def batches() -> None:
    text: str = await (await many.submit(Order(1), key="order-1")).result()
    await many([Order(1), Order(2)])
    await many.submit([Order(1)])  # type: ignore[arg-type]
    print(text)


async def calls() -> None:
    text: str = await one(Order(1))
    data: bytes = two("a.jpg", width=200)
    number: int = await aware(Order(1))
    await aware(Order(1), Context(1, 1, "aware"))
    await aware(Order(1), ctx=Context(1, 1, "aware"))
    await aware(order=Order(1), ctx=Context(1, 1, "aware"))
    await middle("a.jpg", width=2)
    await middle("a.jpg", Context(1, 1, "middle"), width=2)
    await middle("a.jpg", Context(1, 1, "middle"), wide=2)  # type: ignore[call-overload]
    await both("a.jpg", width=2)
    await both("a.jpg", "2")  # type: ignore[call-overload]
    await aware("1")  # type: ignore[call-overload]
    two("a.jpg")  # type: ignore[call-arg]
    print(text, data, number)


async def submissions() -> None:
    handle: Handle[str] = await one.submit(Order(1), key="order-1", delay="2s")
    blocking: SyncHandle[bytes] = two.submit_sync("a.jpg", 200)
    plain: Task[int] = aware
    number: int = await (await aware.submit(Order(1), key="order-1")).result()
    wrong: str = await (await aware.submit(Order(1))).result()  # type: ignore[assignment]
    await one.submit({"number": 1})
    await one.submit(order=Order(1))
    await one.submit("1")  # type: ignore[arg-type]
    await one.submit(Order(1), kee="order-1")  # type: ignore[arg-type]
    await two.submit("a.jpg", width=200)
    await two.submit("a.jpg", 200, tags=["a"])
    await two.submit("a.jpg")  # type: ignore[arg-type]
    await two.submit("a.jpg", wide=200)  # type: ignore[arg-type]
    await two.with_options(key="a").submit("a.jpg", width=200)
    await optional.submit("a.jpg", key="a")
    await both.submit("a.jpg", 200, key="a")
    await both.submit("a.jpg", "200", key="a")  # type: ignore[arg-type]
    await both.submit("a.jpg", width=2)
    await both.submit("a.jpg", width=2, delay="2s")
    await both.submit(2, width=2)  # type: ignore[arg-type]
    await late.submit("a.jpg", width=2)
    await late.submit("a.jpg", 2, tags=["a"])
    await late.submit("a.jpg")
    await first.submit("a.jpg", width=2)
    await first.submit("a.jpg", 2, tags=["a"])
    await first.submit("a.jpg", width="2")  # type: ignore[arg-type]
    await first(Context(1, 1, "first"), "a.jpg")
    await two.submit("a.jpg", width=200, key="a")
    await two.submit("a.jpg", width=200, outbox="default")
    await two.submit(photo="a.jpg", width=200, priority="low", tags=["a"])
    await two.submit(payload={"photo": "a.jpg", "width": 200}, key="a")
    await two.submit({"photo": "a.jpg", "width": 200}, locks=["a"])
    await two.submit("a.jpg", "200", key="a")  # type: ignore[arg-type]
    await two.submit("a.jpg", width=200, key=3)  # type: ignore[arg-type]
    await one.submit(order=Order(1), key="a")
    await many_parts.submit("a", 1, c=2, key="a")
    await many_parts.submit("a", b=1, c=2, d=3)
    await nothing.submit(queue="low")
    await nothing.submit(3)  # type: ignore[arg-type]
    await app.submit_many([one.job(Order(1)), two.job("a.jpg", 200)])
    print(handle, blocking, plain, number, wrong)


async def submissions_beside_a_context() -> None:
    await aware.submit({"number": 1}, key="a")
    await aware.submit(payload=Order(1))
    await aware.submit(Order(1), kee="order-1")  # type: ignore[arg-type]
    await aware.submit(Order(1), key=1.5)  # type: ignore[arg-type]
    await aware.submit(Order(1), 2)  # type: ignore[arg-type]
    aware.job(Order(1), kee="order-1")  # type: ignore[arg-type]
    plain.submit_sync(Order(1), kee="order-1")  # type: ignore[arg-type]
    await middle.submit("a.jpg", width=2)
    await middle.submit("a.jpg", 2, key="a")
    await middle.submit("a.jpg", wide=2)  # type: ignore[arg-type]
    await keywords.submit("a.jpg", width=2)
    await default.submit()
    await default.submit(3)  # type: ignore[arg-type]
    await default.submit(photo="a")
    await loose.submit("a.jpg", data=2)


def options_that_may_be_left_out(key: str | None, delay: float | None) -> None:
    one.job(Order(1), key=key, delay=delay)
    aware.job(Order(1), key=key, delay=delay)
    two.job("a.jpg", width=200, key=key)


@app.task
async def bare(order: Order, ctx: Context) -> int: ...  # type: ignore[empty-body]
@app.task
def add_all(first: int, *rest: int) -> int: ...  # type: ignore[empty-body]
@app.cron("@daily", payload={"days": 30})
async def purge(days: int = 7) -> int: ...  # type: ignore[empty-body]
@app.every("1h", payload=(16, 16))
@app.task
async def mul(x: int, y: int) -> int: ...  # type: ignore[empty-body]
@app.task
def get(bucket: str, key: str) -> bytes: ...  # type: ignore[empty-body]


async def obvious_forms() -> None:
    handle: Handle[int] = await bare.submit(Order(1), key="a")
    await bare.submit("1")  # type: ignore[arg-type]
    handle = await bare.submit(order=Order(1))
    handle = await both.submit(photo="a.jpg", width=2)
    handle = await first.submit(photo="a.jpg", width=2)
    await one.submit(ordr=Order(1))  # type: ignore[call-overload]
    await add_all.submit(1, 2, 3)
    handle = await app.task(ask, name="other", queue="low").submit(Order(1))
    await add_all.submit(1, 2, 3, 4, key="a")
    await add_all.submit(1, "2")  # type: ignore[arg-type]
    await purge.submit(days=3)
    await purge.submit("3")  # type: ignore[arg-type]
    await mul.submit(8)  # type: ignore[arg-type]
    await mul.submit(payload=(1, 2))
    await get.submit(bucket="b", key="k")
    await app.chain(mul.job(2, 2), mul.job(8), mul.job(y=8), add_all).submit()
    mul.job("8")  # type: ignore[arg-type]
    await app.group(mul.job(i, i) for i in range(5)).submit()
    await app.client.schedules.put("purge", purge, "@daily")
    await app.cron("@daily")(app.workflow("nightly")).submit()
    print(handle)


async def workflows() -> None:
    flow = app.workflow("sales")

    @flow.task
    def find(folder: str) -> list[str]:
        return [folder]

    @flow.task(each=find, max_retries=0)
    def shrink(path: str, dry_run: bool = False) -> None: ...

    flow.wait("later", "1h", after=[find.failed, shrink])
    await flow.submit("/photos", dry_run=True, key="night-7")
    flow.submit_sync(folder="/photos")
    await flow.submit(key=7)  # type: ignore[arg-type]


def blocking(client: SyncClient) -> None:
    job: JobView = client.jobs.get("1", wait=3)
    handle: SyncHandle[object] = client.submit("one", Order(1), key="order-1")
    names: list[str] = [view.name for view in client.queues.list()]
    failed = [view.job_id for view in client.jobs.iterate(status="failed")]
    client.jobs.iterate(staus="failed")  # type: ignore[call-arg]
    client.jobs.cancel_many(qeue="mail")  # type: ignore[call-arg]
    client.workflows.iterate(nme="nightly")  # type: ignore[call-arg]
    client.jobs.get(1)  # type: ignore[arg-type]
    client.jobs.gett("1")  # type: ignore[attr-defined]
    print(job, handle, names, failed, app.handle_sync("1").status())


async def ask(order: Order) -> int: ...  # type: ignore[empty-body]
def book(plan: int, *, name: str = "") -> list[str]: ...  # type: ignore[empty-body]


@app.task()
async def durable(order: Order, ctx: Context) -> str:
    plan: int = await ctx.run("plan", ask, order)
    lines = await ctx.with_options(max_retries=0).run(("book", plan), book, plan, name="x")
    ctx.run("plan", ask, order).upper()  # type: ignore[attr-defined]
    return lines[0]


@app.task()
def plain(order: Order, ctx: SyncContext) -> str:
    plan: int = ctx.run("plan", ask, order)
    lines = ctx.with_options(max_retries=0).run(("book", plan), book, plan, name="x")
    wrong: str = ctx.run("again", ask, order)  # type: ignore[assignment]
    ctx.run("book", book, "1")  # type: ignore[call-overload]
    ctx.sleep("cooling off", "14d")
    said = ctx.event("paid", timeout="1d")
    known: Context = ctx
    print(said.name if said else wrong, known.job_id)
    return lines[0]


async def plain_ones() -> None:
    text: str = plain(Order(1))
    handle: Handle[str] = await plain.submit(Order(1), key="order-1")
    await plain.submit("1")  # type: ignore[arg-type]
    print(text, handle)
