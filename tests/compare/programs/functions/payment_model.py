"""The generated functions of the payment model, through a deploy, a repair and a cancellation."""

import asyncio
from collections import Counter
from random import Random

from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage
from tests.quorate.durable.payment_code import Style, changed_release, first_release
from tests.quorate.durable.payment_ledger import Charged, Order, Refunded, Shipped

STYLES = [each for each in Style if each is not Style.CALLED_TASK]

app = application()
if release := setting("code"):
    retry = {"strategy": "fixed", "base_seconds": 1, "jitter": False}
    app.task(retry=retry, **release.options)(release.function(setting("orders"), None))


@scenario(seed=range(15))
async def history(stage: Stage, seed: int) -> None:
    rng = Random(seed)
    first = first_release(rng, STYLES[seed % len(STYLES)])
    second = changed_release(rng, first, 2)
    orders: dict[int, Order] = {}
    for code in (first, second):
        await stage.replace_workers({"code": code, "orders": orders}, release=code.name, slots=20)
        for address in ("Elm Street", "Elm Street", "nowhere"):
            number = len(orders) + 1
            timeouts = Counter(charge=rng.choice([0, 0, 1, 2]), ship=rng.choice([0, 0, 2]))
            orders[number] = Order(number, code.number, rng.random() < 0.5, 0.01, timeouts)
            await stage.client.submit("fulfil", {"number": number, "address": address})
        await asyncio.sleep(9.5)
    await stage.command("jobs cancel", orders[1].job_id)
    await stage.settle(60)
    for job in await stage.jobs(status="failed"):
        await stage.command("dlq replay", job.id, "--merge", '{"address": "Oak Street"}')
    await stage.settle(60)
    for order in orders.values():
        for entry in order.record:
            if isinstance(entry, Charged | Refunded | Shipped):
                effect(f"order {order.number}", type(entry).__name__, entry[0])
