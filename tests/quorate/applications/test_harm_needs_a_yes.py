"""With default flags, no deploy or repair skips or strands stored work."""

import asyncio
import enum
import shlex
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from quorate import Scheduler
from quorate.cli import main
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, code, replace_workers, roll_out

__all__ = ["site"]  # a fixture

Command = Callable[..., Awaitable[tuple[int, str]]]


@pytest.fixture
def command(
    site: Site, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Command:
    """Runs a command as a script does. `app` is the code that the command imports."""

    async def run(line: str, app: Scheduler | None = None) -> tuple[int, str]:
        monkeypatch.setattr("quorate.cli.processes.worker.load_app", lambda name: app)
        argv = [*shlex.split(line), "--nodes", site.url, "--no-json"]
        exit_code = await asyncio.to_thread(main, argv)
        return exit_code, "".join(capsys.readouterr())

    return run


def sales(site: Site, *steps: str, continues: bool = False) -> tuple[Scheduler, Any]:
    """The step `load` takes a minute."""
    app = site.app()
    flow = app.workflow("sales", continue_runs=continues)

    @app.task()
    async def work(step: str) -> None:
        await asyncio.sleep(60 if step == "load" else 0)
        site.ran.append(step)

    last: Any = ()
    for step in steps:
        last = flow.add(work, step, after=last, payload=step)
    return app, flow


async def paused_run(site: Site, flow: Any) -> Any:
    run = await flow.submit()
    await asyncio.sleep(5)
    await site.client.workflows.pause(run.id)
    await asyncio.sleep(60)
    return run


@pytest.mark.parametrize("flags", ["", "--canary", "--let-wait", "--no-strict"])
async def test_a_skipped_step_stops_a_deploy(site: Site, command: Command, flags: str) -> None:
    old, flow = sales(site, "load", "book", continues=True)
    await roll_out(site, "1", old)
    new, _ = sales(site, "load", "book", "payout", continues=True)
    exit_code, text = await command("apps plan shop:app --release 2", new)
    assert (exit_code, "skip" in text) == (0, False)
    run = await paused_run(site, flow)
    exit_code, text = await command(f"apps deploy shop:app --release 2 {flags}", new)
    assert exit_code == 1
    assert f"1 run of sales ({run.id}): they would continue with their own graph, and skip" in text
    line = f"apps deploy shop:app --release 2 {flags} --accept skipped:sales"
    exit_code, text = await command(line, new)
    assert exit_code == 0
    if flags == "--canary":
        assert "`quorate apps promote shop 2 --accept skipped:sales`" in text


async def test_a_run_may_skip_a_step_after_its_own_release_has_run_a_changed_one(
    site: Site,
) -> None:
    old, flow = sales(site, "load", "check", "book", "mail")
    await roll_out(site, "1", old)
    await paused_run(site, flow)
    new, _ = sales(site, "load", "audit", "book", "mail", "payout", continues=True)
    plan = await plan_deploy(new, site.client, release="2")
    assert {each.finding for each in plan.affected} == {"run:sales", "skipped:sales"}


async def test_a_run_that_began_during_the_rollout_stops_the_promotion(
    site: Site, command: Command
) -> None:
    old, flow = sales(site, "load", "book", continues=True)
    await roll_out(site, "1", old)
    new, _ = sales(site, "load", "book", "payout", continues=True)
    await admit(site.client, new, "2")
    run = await paused_run(site, flow)
    await replace_workers(site, "2", new)
    await site.client.workflows.resume(run.id)
    exit_code, text = await command("apps promote shop 2 --no-strict --let-wait")
    assert (exit_code, "--accept skipped:sales" in text) == (1, True)
    await asyncio.sleep(10)
    assert site.ran == ["load"]
    assert (await command("apps promote shop 2 --accept skipped:sales"))[0] == 0
    assert (await command("apps promote shop 2"))[0] == 0
    assert (await run.wait(30)).status == "completed"


async def test_a_rollback_fails_for_a_stuck_run_which_why_explains(
    site: Site, command: Command
) -> None:
    old, _ = sales(site, "load", "book")
    new, flow = sales(site, "load", "book", "report")
    await roll_out(site, "1", old)
    await roll_out(site, "2", new)
    run = await paused_run(site, flow)
    await replace_workers(site, "1", old)
    await site.client.workflows.resume(run.id)
    assert (await command("apps deploy shop:app --release 1", old))[0] == 1
    assert (await command("apps promote shop 1"))[0] == 3
    await asyncio.sleep(5)
    exit_code, text = await command(f"why {run.id}")
    assert (exit_code, f"`quorate workflows rerun {run.id} --from book`" in text) == (0, True)
    assert (await command(f"workflows rerun {run.id} --from book"))[0] == 0
    assert (await command("apps promote shop 1"))[0] == 0


async def test_a_new_rule_stops_the_admission(site: Site, command: Command) -> None:
    await roll_out(site, "1", code(site, int))
    new = code(site, int)

    @new.on("paid")
    @new.task()
    async def thank(event: Any) -> None: ...

    exit_code, text = await command("apps deploy shop:app --release 2 --canary", new)
    assert (exit_code, "--accept new-rule:" in text) == (1, True)
    assert (await command("apps deploy shop:app --release 2 --canary --no-strict", new))[0] == 0


def resizing(site: Site, queue: str) -> Scheduler:
    app = site.app()

    @app.task("resize", queue=queue, max_retries=0)
    async def resize(width: int) -> None:
        if queue == "small":
            raise ValueError("out of memory")
        site.ran.append(width)

    return app


@pytest.mark.parametrize("repair", ["dlq replay", "jobs retry", "jobs clone"])
async def test_a_repair_into_a_dropped_queue_is_refused_with_its_remedy(
    site: Site, command: Command, repair: str
) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    job = await old.tasks["resize"].submit(7)
    await asyncio.sleep(5)
    await roll_out(site, "2", resizing(site, "large"))
    exit_code, text = await command(f"{repair} {job.id} --yes")
    assert (exit_code, "--to-queue large" in text) == (1, True)
    assert (await site.client.dlq.replay())["count"] == 0
    assert not (await site.client.jobs.list(status="pending")).items
    assert (await command(f"{repair} {job.id} --to-queue large"))[0] == 0
    await asyncio.sleep(5)
    assert site.ran == [7]


@pytest.mark.parametrize("repair", ["dlq replay", "jobs retry", "jobs clone"])
async def test_a_repair_into_an_unknown_queue_is_refused(
    site: Site, command: Command, repair: str
) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    job = await old.tasks["resize"].submit(7)
    await asyncio.sleep(5)
    line = f"{repair} {job.id} --to-queue lareg --yes"
    exit_code, text = await command(line)
    assert (exit_code, "queue lareg, which the current release does not use" in text) == (1, True)
    assert not (await site.client.jobs.list(status="pending")).items
    await site.start(old, release="1", queues=["lareg"])
    assert (await command(line))[0] == 0


@pytest.mark.parametrize("repair", ["dlq replay", "jobs retry", "jobs clone"])
@pytest.mark.parametrize("keeps_name", [False, True])
async def test_a_repair_of_a_renamed_task_needs_its_old_name(
    site: Site, command: Command, repair: str, keeps_name: bool
) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    job = await old.tasks["resize"].submit(7)
    await asyncio.sleep(5)
    new = site.app()

    @new.task("resize" if keeps_name else "scale", queue="small")
    async def scale(width: int) -> None: ...

    await roll_out(site, "2", new)
    await site.stop(site.workers[-1])  # The pool is scaled to zero.
    exit_code, text = await command(f"{repair} {job.id} --yes")
    assert (exit_code, "lacks that task" in text) == ((0, False) if keeps_name else (1, True))
    assert len((await site.client.jobs.list(status="pending")).items) == keeps_name


async def test_a_queue_that_only_workers_have_named_is_not_dropped(site: Site) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    await site.start(old, release="1", queues=["gpu"])
    job = await old.tasks["resize"].with_options(queue="gpu").submit(7)
    await asyncio.sleep(5)
    await site.stop(site.workers[-1])  # The pool is scaled to zero.
    new = resizing(site, "large")
    await roll_out(site, "2", new)
    await site.client.jobs.retry(job.id)
    await site.start(new, release="2", queues=["gpu"])
    await asyncio.sleep(5)
    assert site.ran == [7]


async def test_a_templates_rollback_replays_no_job_into_a_dropped_queue(
    site: Site, command: Command
) -> None:
    await roll_out(site, "1", resizing(site, "small"))
    for priority in (1, 2):
        definition = {"name": "resize", "queue": "small", "payload": 7, "priority": priority}
        await site.client.templates.set("thumbnail", job=definition)
    job = await site.client.templates.submit("thumbnail")
    await asyncio.sleep(5)
    await roll_out(site, "2", resizing(site, "large"))
    exit_code, text = await command("templates rollback thumbnail --replay-failed --yes")
    assert (exit_code, "would wait in the queue small" in text) == (1, True)
    assert await job.status() == "failed"


async def test_a_queue_that_is_idle_or_still_served_takes_a_repair(site: Site) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    job = await old.tasks["resize"].submit(7)
    await asyncio.sleep(5)
    await site.stop(site.workers[0])
    await site.client.jobs.retry(job.id, dry_run=True)
    await roll_out(site, "2", resizing(site, "large"))
    await site.start(old, release="1")
    await site.client.jobs.retry(job.id)


async def test_an_undo_into_a_dropped_queue_needs_a_confirmation(site: Site) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    job = await old.tasks["resize"].submit(7, delay="1h")
    await site.client.jobs.cancel_many([job.id])
    await roll_out(site, "2", resizing(site, "large"))
    (entry,) = await site.client.undo.list()
    with pytest.raises(Conflict, match="would wait in the queue small"):
        await site.client.undo.run(entry.id)
    assert (await site.client.undo.run(entry.id, confirm="yes")).undone == 1


async def test_a_replay_takes_a_whole_payload(site: Site, command: Command) -> None:
    old = resizing(site, "small")
    await roll_out(site, "1", old)
    job = await old.tasks["resize"].submit(7)
    await asyncio.sleep(5)
    new = site.app()

    @new.task("resize", queue="small")
    async def resize(width: int, height: int) -> None:
        site.ran.append((width, height))

    await roll_out(site, "2", new)
    line = f"dlq replay {job.id} --keep-steps"
    assert "--payload" in (await command(f"""{line} --merge '{{"height": 2}}'"""))[1]
    assert (await command(f"""{line} --payload '{{"width": 7, "height": 2}}'"""))[0] == 0
    await asyncio.sleep(5)
    assert site.ran == [(7, 2)]


OldRights = enum.Flag("OldRights", "READ WRITE")
NewRights = enum.Flag("NewRights", "READ SHARE WRITE")


@pytest.mark.parametrize(
    ("old", "value", "new"),
    [
        (bytes, b"hello", str),
        (list[bytes], [b"hello"], list[str]),
        (OldRights, OldRights.WRITE, NewRights),
    ],
)
async def test_the_plan_names_jobs_whose_values_would_change_their_meaning(
    site: Site, old: Any, value: Any, new: Any
) -> None:
    app = code(site, old)
    await roll_out(site, "1", app)
    job = await app.tasks["work"].submit(value, delay="1h")
    plan = await plan_deploy(code(site, new), site.client, release="2")
    assert [(each.finding, each.ids) for each in plan.affected] == [("arguments:work", [job.id])]
    if new is not NewRights:  # A worker notices only the flag.
        assert not any(each.can_wait for each in plan.findings)
