"""A function runs its undos in one more attempt if its last attempt was killed or has crashed."""

import asyncio
import importlib
import sys
from pathlib import Path

import pytest

from quorate import Worker
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

SHOP = """
import os, signal, time
from quorate import Scheduler, SyncContext

# The first step would import this, and on a busy machine that can outlast the short timeouts.
import quorate.application.durable.function_attempt

app = Scheduler({url!r}, name="shop")

def note(effect: str) -> None:
    with open({ledger!r}, "a") as ledger:
        print(effect, file=ledger)

def ship() -> None:
    note("ship")
    {fault}

@app.task(name="order", max_retries=0, **{options!r})
def order(ctx: SyncContext) -> None:
    ctx.with_options(undo=lambda _: note("refund")).run("charge", note, "charge")
    if {is_thread} and ctx.attempt <= 2:  # The first timeout is excused by the saved step.
        time.sleep(15)
    if {is_outside_steps}:
        ship()
    ctx.run("ship", ship)
"""
HANG = "time.sleep(60)"
OUTSIDE_STEPS = "  # outside steps"


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("fault", "options", "error_type"),
    [
        (HANG, {"timeout": 2}, "timeout"),
        (HANG, {"progress_timeout": 2}, "timeout"),
        (HANG, {"total_timeout": 4}, "deadline"),
        (HANG, {"timeout": 3}, "cancelled"),
        ("", {"kind": "thread", "timeout": 1}, "timeout"),
        ("os._exit(3)", {}, "ProcessCrashed"),
        (HANG + OUTSIDE_STEPS, {"timeout": 2}, "timeout"),
        ("os._exit(3)" + OUTSIDE_STEPS, {}, "ProcessCrashed"),
        ("os.kill(os.getpid(), signal.SIGKILL)", {}, "ProcessCrashed"),
    ],
)
async def test_the_charge_is_refunded(
    fault: str,
    options: dict[str, object],
    error_type: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    ledger = tmp_path / "ledger"
    ledger.touch()
    options = {"kind": "process", **options}
    is_thread = options["kind"] == "thread"  # It hangs outside steps, and is abandoned.
    monkeypatch.setattr("quorate.worker.runner.HUNG_SECONDS", 3)
    async with local_node() as url, asyncio.timeout(120):
        source = SHOP.format(
            url=url,
            ledger=str(ledger),
            fault=fault,
            options=options,
            is_thread=is_thread,
            is_outside_steps=fault.endswith(OUTSIDE_STEPS),
        )
        (tmp_path / "killed_shop.py").write_text(source)
        importlib.invalidate_caches()
        app = importlib.import_module("killed_shop").app
        try:
            async with Worker(app, slots=3):
                handle = await app.submit("order")
                if error_type == "cancelled":
                    while "ship" not in ledger.read_text():  # noqa: ASYNC110 - another process
                        await asyncio.sleep(0.05)
                    await handle.cancel()
                job = await handle.wait()
        finally:
            await app.close()
            del sys.modules["killed_shop"]
    effects = ledger.read_text().split()
    assert (effects.count("charge"), effects.count("refund"), effects[-1]) == (1, 1, "refund")
    assert job.error_type == error_type
