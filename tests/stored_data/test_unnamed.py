"""Tests the stored work of a `Scheduler()` without a name, which 0.7.0 wrote, under a name."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from quorate import Scheduler, Worker, outside_tenant
from quorate.cli import main
from tests.stored_data.archive import (
    Change,
    Cluster,
    changed_answers,
    running,
    shortly_after,
    unpack,
)
from tests.stored_data.make import ENCRYPTION_KEY
from tests.stored_data.programs import PAUSE_S, Ledger, unnamed

# A named application cannot continue these jobs.
UNFIT_FUNCTIONS = ("added step", "removed step", "union")
UNFIT_ARGUMENTS = "constraint"
# Only `credit` has happened before, in the step that was cut off.
EFFECTS = (
    "credit",
    "renew ann",
    "refund ben",
    *("renew child", "greet"),
    "thank",
    "complain",
    "send ticket to cy",
    *("book trip for dee", "send ticket to dee"),
    "log in with correct horse",
    *("siren", "bell"),
    *("sms", "mail pager"),
    "report",
    "book payment:2",
    "book refund:2",
)


@asynccontextmanager
async def upgraded(folder: Path) -> AsyncIterator[Cluster]:
    facts = unpack("unnamed", "killed", folder)
    (folder / "encryption.key").write_text(ENCRYPTION_KEY)
    with shortly_after(facts):
        async with running(facts, folder, encryption_key_file=folder / "encryption.key") as cluster:
            yield cluster


def named(cluster: Cluster, ledger: Ledger) -> Scheduler:
    app = Scheduler(cluster.urls, name="shop", key=cluster.facts.key)
    unnamed.declare(app, ledger)
    return app


def is_secret_warning(change: Change) -> bool:
    """Earlier releases warned of a secret that is not bound to tasks."""
    return change.place.startswith("/v1/secrets") and change.field == "warning"


async def test_the_answers_are_equal(tmp_path: Path) -> None:
    """That includes the answers about the jobs of the imitation of Celery."""
    async with upgraded(tmp_path) as cluster:
        assert await changed_answers(cluster, cluster.facts.answers, is_secret_warning) == []


async def test_the_plan_names_what_will_stop_and_what_has_no_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with upgraded(tmp_path) as cluster:
        facts, ledger = cluster.facts, Ledger()
        monkeypatch.setenv("QUORATE_KEY", facts.key)
        monkeypatch.setattr(unnamed, "app", named(cluster, ledger), raising=False)
        command = ["apps", "plan", f"{unnamed.__name__}:app", "--nodes", cluster.urls[0], "--json"]
        assert await asyncio.to_thread(main, command) == 1
    plan = json.loads(capsys.readouterr().out)
    affected = {job_id for each in plan["affected"] for job_id in each["ids"]}
    assert affected == {facts.jobs[label] for label in (*UNFIT_FUNCTIONS, UNFIT_ARGUMENTS)}
    adopted = {each["name"] for each in plan["changes"] if each["action"] == "adopt"}
    assert adopted == {"report", "book"}
    assert "without an owner: schedule leap-report, rule book-refund." in " ".join(plan["notes"])
    assert ledger.effects == []


@pytest.mark.parametrize("raises_level", [False, True])
async def test_the_work_continues_or_stops_before_an_effect(
    raises_level: bool, tmp_path: Path
) -> None:
    async with upgraded(tmp_path) as cluster:
        facts, client, ledger = cluster.facts, cluster.client, Ledger()
        if raises_level:
            await cluster.raise_level()
        app = named(cluster, ledger)
        async with Worker(app, queues=unnamed.QUEUES):
            with outside_tenant():
                await client.jobs.cancel(facts.jobs["to cancel"])
                await client.events.send("delivered:7", "Ann")
                for event in ("alarm:raised", "payment:2", "refund:2"):
                    await client.events.send(event)
                page = await client.templates.submit("page")
            await asyncio.sleep(PAUSE_S)
        await app.close()

        jobs = {label: await client.jobs.get(job_id) for label, job_id in facts.jobs.items()}
        endings = {label: (job.status, job.error_type) for label, job in jobs.items()}
        assert endings == {
            **dict.fromkeys(jobs, ("completed", None)),
            **dict.fromkeys(UNFIT_FUNCTIONS, ("pending", "ReplayDiverged")),
            **dict.fromkeys(("cancelled", "to cancel"), ("cancelled", "cancelled")),
            UNFIT_ARGUMENTS: ("failed", "PayloadInvalid"),
            "tenant": ("failed", "Conflict"),  # Its key would now mean a second invoice.
            "celery pending": ("pending", None),
            "celery failed": ("failed", "ZeroDivisionError"),
        }
        for workflow_id in (facts.workflows["alarm"], page.id):  # Their fallbacks are implicit.
            assert (await client.workflows.get(workflow_id)).status == "completed"
        first_run, _ = (await cluster.get("/v1/schedules/report"))["recent"]
        assert first_run["job_id"] == facts.jobs["report"]

    assert sorted(text for text, _ in ledger.effects) == sorted(EFFECTS)
    assert dict(ledger.effects)["credit"] == dict(facts.effects)["credit"]
