"""Tests that three nodes open the folders and backups of each release, and continue their work."""

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.backup.__main__ import main as backup_command
from cluster.machine.feature_level_support import HIGHEST_LEVEL, OLDEST_SERVED_LEVEL
from quorate import Scheduler, Worker
from tests.releases import RELEASES
from tests.stored_data.archive import (
    Change,
    Cluster,
    Facts,
    backup_in,
    changed_answers,
    running,
    shortly_after,
    unpack,
)
from tests.stored_data.make import ARCHIVES
from tests.stored_data.programs import PAUSE_S, Ledger, shop

SHOPS = [name for name, recipe in ARCHIVES.items() if recipe.program == "shop"]
ENDINGS = ["stopped", "killed"]
NEW_ADDRESSES = ["127.0.0.1:9711", "127.0.0.1:9712", "127.0.0.1:9713"]


def test_every_release_has_an_archive() -> None:
    assert set(RELEASES.values()) <= {ARCHIVES[name].commit for name in SHOPS}


@pytest.mark.oracle
@pytest.mark.in_ci
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("name", SHOPS)
async def test_the_data_folders_open_and_continue(name: str, ending: str, tmp_path: Path) -> None:
    facts = unpack(name, ending, tmp_path)
    with shortly_after(facts):
        async with running(facts, tmp_path) as cluster:
            is_expected = partial(is_due_to_level, facts)
            assert await changed_answers(cluster, facts.answers, is_expected) == []
            await assert_work_continues(cluster)


@pytest.mark.in_ci
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("name", SHOPS)
async def test_the_backup_is_restored_and_continues(name: str, ending: str, tmp_path: Path) -> None:
    """The killed cluster's backup is older than all its work, so the restore replays the archived
    log. Each entry must lead to the same digest as in the release."""
    facts = replace(unpack(name, ending, tmp_path / "old"), nodes=NEW_ADDRESSES)
    with shortly_after(facts):
        for number, address in enumerate(facts.nodes, 1):
            flags = ["--data", str(tmp_path / f"n{number}"), "--listen", address]
            flags += ["--peers", ",".join(facts.nodes)]
            assert backup_command(["restore", str(backup_in(tmp_path / "old")), "--", *flags]) == 0
        async with running(facts, tmp_path) as cluster:
            assert (
                await changed_answers(cluster, facts.answers, partial(is_due_to_restore, facts))
                == []
            )
            await assert_work_continues(cluster)


@pytest.mark.in_ci
@pytest.mark.parametrize("ending", ENDINGS)
async def test_the_last_releases_work_continues_at_the_new_level(
    ending: str, tmp_path: Path
) -> None:
    facts = unpack(f"level-{OLDEST_SERVED_LEVEL}", ending, tmp_path)
    with shortly_after(facts):
        async with running(facts, tmp_path) as cluster:
            await cluster.raise_level()
            await assert_work_continues(cluster, HIGHEST_LEVEL)


def is_due_to_level(facts: Facts, change: Change) -> bool:
    """From level 19 on, a called job runs under the locks of its caller."""
    if facts.level != shop.RETAINED_LOCKS_FROM:
        return False
    (called,) = (job for job in facts.answers["/v1/jobs"]["items"] if job["name"] == "notify")
    return (change.place, change.new) == (f"/v1/jobs/{called['id']}/steps.holds", True)


def is_due_to_restore(facts: Facts, change: Change) -> bool:
    """A restore takes running jobs from their workers, and advances the versions of schedules."""
    if is_due_to_level(facts, change):
        return True
    if change.place.startswith("/v1/schedules"):
        return change.field == "version" and change.new > change.old
    running_ids = [facts.jobs.get(label) for label in ("running", "cut off")]
    if change.place.startswith(tuple(f"/v1/jobs/{each}/steps" for each in running_ids)):
        return change.field in ("was_interrupted", "interrupted_at")
    was_running = change.parent is not None and change.parent.get("status") == "running"
    if change.field == "status":
        return was_running and change.new == "pending"
    return was_running and change.field in ("reason", "error_message", "error_type")


async def assert_work_continues(cluster: Cluster, level: int = OLDEST_SERVED_LEVEL) -> None:
    """Runs the release's program on today's SDK, until all stored work has become due."""
    facts, client, ledger = cluster.facts, cluster.client, Ledger()
    app = Scheduler(cluster.urls, name="shop")
    flows = shop.declare(app, ledger, facts.level)
    async with Worker(app, queues=["default", "letters", "nights"]):
        for label, to in (("completed", "ann"), ("delayed", "ben")):
            assert (await app.tasks["mail"].submit(to, key=f"welcome-{to}")).id == facts.jobs[label]
        await client.jobs.retry(facts.jobs["dead"])
        if flows:
            assert (await flows["delivery"].submit("lamp", key="lamp")).id == facts.workflows[
                "waiting"
            ]
            await client.events.send("collected:lamp")
        await asyncio.sleep(PAUSE_S)
        if facts.level >= shop.TYPED_VALUES_FROM:
            waiting = await client.jobs.get(facts.jobs["outside its window"])
            assert waiting.reason == "outside_window"
            await client.queues.change("nights", windows=None)
        if facts.level >= shop.BUDGETS_FROM:
            job = await app.tasks["mail"].submit("jo", keys={"plan": "jo"}, costs={"plan": 1})
            await asyncio.sleep(1)
            assert "budget" in str(await client.jobs.why(job.id))
    await app.close()

    assert_ledger_is_correct(facts, ledger)
    unsuccessful = {"dead": "failed", "expired": "failed", "cancelled": "cancelled"}
    unsuccessful["skipped"] = "skipped"
    unsuccessful["own retries"] = "failed"
    expected = {label: unsuccessful.get(label, "completed") for label in facts.jobs}
    assert await cluster.statuses() == expected
    for label, workflow_id in facts.workflows.items():
        status = "failed" if label == "return" else "completed"
        assert (await client.workflows.get(workflow_id)).status == status
    levels = {node.raft.state.level for node in cluster.nodes}
    assert levels == {level}


def assert_ledger_is_correct(facts: Facts, ledger: Ledger) -> None:
    """Only the retried dead letter, the retry and the work that was cut off may run again, and they
    must keep their keys."""
    texts = [text for text, _ in ledger.effects]
    repeated = ["bounce nobody", "flaky", "export"]
    new = ["mail ben", "mail cy", "report"]
    if facts.level >= shop.WORKFLOWS_FROM:
        new += ["mail gus", "ship lamp"]
    if facts.level >= shop.FUNCTIONS_FROM:
        repeated += ["credit"]
        new += ["renew hal"]
    if facts.level >= shop.RETAINED_LOCKS_FROM:
        repeated += ["order"]
        new += ["switch", "notify", "delete", "mail ida"]
        assert texts.index("order") < texts.index("mail ida")
    if facts.level >= shop.BUDGETS_FROM:
        new += ["bounce kim"] * 2
    if facts.level >= shop.TYPED_VALUES_FROM:
        new += [f"{task} {shop.PRICE!r}" for task in ("bill", "quote", "cart", "audit", "post")]
        new += ["mail lea", "mail leo", "mail max", "mail ned", "mail pia", "apologise for inspect"]
        assert texts.index("switch") < texts.index("mail lea")
        assert texts.index("delete") < texts.index("mail leo")
    assert Counter(texts) == Counter(repeated + new)
    old_keys, new_keys = dict(facts.effects), dict(ledger.effects)
    assert [new_keys[text] for text in repeated] == [old_keys[text] for text in repeated]
