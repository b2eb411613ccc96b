"""Orders whose side effects depend on what a program means, and not on timing.

The same number always gives the same order, so two runs can be compared order by order.
"""

from chaos.live.production.rig import PATIENCE_S, TENANTS, Rig

# Each kind, with the side effect after which the customer cancels the order.
KINDS = {
    "purchase": "",
    "booking": "",
    "booking-cancelled-in-try": "reserve",
    "booking-cancelled-in-finally": "release",
}
SLEEP_AFTER = {"reserve": "stay", "release": "cooling"}


def fixed_orders(count: int) -> list[str]:
    kinds = [(tenant, kind) for tenant in TENANTS for kind in KINDS]
    return ["{}/{}/{}".format(*kinds[number % len(kinds)], number) for number in range(count)]


def failing_jobs(orders: list[str]) -> int:
    """Returns how many jobs of these orders fail on purpose: one step of each purchase."""
    return sum("/purchase/" in order for order in orders)


async def place(rig: Rig, order: str) -> None:
    tenant, kind, _ = order.split("/")
    if kind == "purchase":
        await rig.visit(tenant, "purchase", order=order)
        return
    seconds = 86_400 if KINDS[kind] == "reserve" else 0
    job = await rig.visit(tenant, "submit", task="booking", order=order, seconds=seconds)
    if job is None or not KINDS[kind]:
        return

    async def is_reached() -> bool:
        if KINDS[kind] not in rig.ledger.effects().get(order, ""):
            return False
        saved = await rig.get(f"/v1/jobs/{job}/steps")
        return any(step["name"] == SLEEP_AFTER[KINDS[kind]] for step in saved["items"])

    await rig.until(is_reached, f"the sleep after {KINDS[kind]} of {order}", PATIENCE_S)
    await rig.visit(tenant, "cancel", job=job)
