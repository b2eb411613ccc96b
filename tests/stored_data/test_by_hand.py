"""Tests the replay of a journal with pipelines that no application owns, which 0.7.0 wrote.

`programs/by_hand.py` says which rules the journal depends on.
"""

import asyncio
from pathlib import Path

from quorate import Scheduler, Worker
from tests.stored_data.archive import Change, changed_answers, running, shortly_after, unpack
from tests.stored_data.programs import Ledger, by_hand


def is_due_to_types(change: Change) -> bool:
    """The leader stores a scheduled workflow once more, so that its steps get the types of their
    inputs."""
    is_schedule = change.place.startswith("/v1/schedules")
    return is_schedule and (change.field, change.old, change.new) == ("version", 1, 2)


async def test_the_journal_replays_to_the_same_runs_and_jobs(tmp_path: Path) -> None:
    facts = unpack("by-hand", "killed", tmp_path)
    with shortly_after(facts):
        async with running(facts, tmp_path) as cluster:
            assert await changed_answers(cluster, facts.answers, is_due_to_types) == []
            await cluster.raise_level()
        async with running(facts, tmp_path) as cluster:  # The earlier entries keep their rules.
            assert await changed_answers(cluster, facts.answers, is_due_to_types) == []


async def test_a_cancelled_payout_stays_cancelled_and_a_late_date_continues(tmp_path: Path) -> None:
    facts, ledger = unpack("by-hand", "killed", tmp_path), Ledger()
    dates = facts.answers["/v1/schedules/report/dates"]["items"]
    (late,) = (each["date"] for each in dates if each["status"] == "running")
    with shortly_after(facts):
        async with running(facts, tmp_path) as cluster:
            app = Scheduler(cluster.urls, name="reports")
            by_hand.declare(app, ledger)
            async with Worker(app, queues=[*by_hand.QUEUES, "stock", "payouts"]):
                await cluster.client.schedules.backfill("sales", late, late)
                await asyncio.sleep(30)
            await app.close()
            assert (await cluster.statuses())["cancelled payout"] == "cancelled"
    assert sorted(text for text, _ in ledger.effects) == [
        f"extract {late}",
        "payout ann",
        f"render {late}",
    ]
