"""A node of the last release learns of a wait for a lock, although it lacks `has_lent_slot`."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any

from quorate import ValidationError
from quorate.clients.current_job import CURRENT
from quorate.clients.slot_loans import SlotLoan
from quorate.clients.wait_reports_for_deadlocks import detecting_deadlock


async def test_the_wait_and_its_end_are_reported_without_the_field() -> None:
    accepted = []

    async def request(method: str, path: str, body: bytes) -> None:
        if b"has_lent_slot" in body:
            raise ValidationError("there is no field `has_lent_slot`")
        accepted.append(json.loads(body))

    job: Any = SimpleNamespace(job_id="1", attempt=1, keeps_slot=False, _waits_for_lock=abs)
    transport: Any = SimpleNamespace(request=request)
    CURRENT.set(lambda: job)
    loan = SlotLoan(job)
    loan.lend()
    async with detecting_deadlock(transport, None, loan, lock="db"):
        await asyncio.sleep(1.5)
    await asyncio.sleep(1)
    wait = {"lock": "db", "attempt": 1}
    assert accepted == [wait, wait | {"is_over": True}]
