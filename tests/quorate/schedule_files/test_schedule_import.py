"""Tests how `quorate schedules import` updates the schedules of an earlier import."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import msgspec
import pytest

from quorate import Client
from quorate.cli import main
from quorate.contrib.importers.cli import import_runner, read_sources
from quorate.contrib.importers.cli.import_runner import (
    ImportPlanRow,
    TimingRejection,
    _validate_row,
)
from quorate.contrib.importers.import_plan import PlannedSchedule
from quorate.contrib.importers.reimport_matching import ImportAction
from quorate.testing import local_node
from quorate.wire.schedules import ScheduleView

Import = Callable[..., Awaitable[tuple[int, dict[str, str], str]]]


@pytest.fixture
async def url() -> AsyncIterator[str]:
    async with local_node() as url:
        yield url


@pytest.fixture
async def node(url: str) -> AsyncIterator[Client]:
    async with Client(url) as client:
        yield client


@pytest.fixture
def run(url: str, capsys: pytest.CaptureFixture[str]) -> Import:
    """Runs an import. Returns the exit code, the action for each line or schedule, and stderr."""

    async def run(*argv: object) -> tuple[int, dict[str, str], str]:
        words = ["schedules", "import", *map(str, argv), "--json", "--timezone", "UTC"]
        code = await asyncio.to_thread(main, [*words, "--nodes", url])
        printed = capsys.readouterr()
        rows = [json.loads(line) for line in printed.out.splitlines()]
        found = {row.get("text") or row["schedule_id"]: row["becomes"] for row in rows}
        return code, found, printed.err

    return run


async def live(client: Client) -> dict[str, str]:
    """Returns the command of each active schedule, by id."""
    views = await client.schedules.list()
    return {v.schedule_id: v.payload["command"] for v in views if not v.paused}  # type: ignore[index]


async def test_an_import_names_the_flag_that_its_worker_needs(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "crontab"
    file.write_text("0 1 * * * dump --all")
    words = ["schedules", "import", str(file), "--timezone", "UTC", "--nodes", url]
    assert await asyncio.to_thread(main, words) == 0
    assert "`quorate worker --command`" in capsys.readouterr().out


async def test_an_edited_line_keeps_its_schedule_and_never_runs_beside_it(
    node: Client, run: Import, tmp_path: Path
) -> None:
    file = tmp_path / "crontab"
    lines = ["0 1 * * * dump --all", "0 2 * * * clean /tmp", "0 3 * * * twice", "0 3 * * * twice"]
    file.write_text("\n".join(lines))
    assert await run(file, "--dry-run") == (0, dict.fromkeys(lines, "create"), "")
    assert await live(node) == {}
    assert (await run(file))[1] == dict.fromkeys(lines, "created")
    first = await live(node)
    ids = {command: schedule_id for schedule_id, command in first.items()}
    assert len(first) == 4
    version = (await node.schedules.get(ids["cd; dump --all"])).version

    # Reorder the lines, change a time, change an option, and remove one of two duplicates.
    edited = ["0 3 * * * twice", "0 2 * * * clean -v /tmp", "", "30 1 * * * dump --all"]
    file.write_text("\r\n".join(edited))
    code, done, _ = await run(file)
    assert (code, done.pop(edited[0]), done.pop(edited[1])) == (0, "as before", "changed")
    assert done.pop(edited[3]) == "changed"
    ((gone, word),) = done.items()
    assert (first[gone], word) == ("cd; twice", "paused")
    now = await live(node)
    assert now[ids["cd; dump --all"]] == "cd; dump --all"
    assert now[ids["cd; clean /tmp"]] == "cd; clean -v /tmp"
    assert len(now) == 3
    assert (await node.schedules.get(ids["cd; dump --all"])).version > version

    file.write_text("\n".join([*edited, edited[0]]))  # the duplicate is back
    assert (await run(file))[0] == 0
    assert (await live(node)).keys() == first.keys()
    file.write_text("\n".join(["PATH=/opt/bin", *edited, edited[0]]))  # affects every job
    assert set((await run(file))[1].values()) == {"changed"}
    assert (await live(node)).keys() == first.keys()


async def test_an_import_changes_only_what_its_source_has_changed(
    node: Client, run: Import, tmp_path: Path
) -> None:
    file = tmp_path / "crontab"
    file.write_text("0 1 * * * dump\n0 2 * * * clean\n")
    await run(file, "--queue", "web1")
    ids = {command: schedule_id for schedule_id, command in (await live(node)).items()}
    await node.calendars.put("closed", ["2027-01-01"])
    dump, clean = ids["cd; dump"], ids["cd; clean"]
    await node.schedules.change(dump, calendars=["closed"], on_holiday="skip", max_retries=4)
    await node.schedules.change(clean, tags=["mine"], catchup="one")
    file.write_text("30 1 * * * dump\n0 2 * * * clean\n")
    assert set((await run(file, "--queue", "web1"))[1].values()) == {"changed"}
    assert len(await live(node)) == 2  # including the one that lost its source tag
    view = await node.schedules.get(dump)
    assert (view.schedule, view.calendars) == ("30 1 * * *", ["closed"])
    assert (view.on_holiday, view.max_retries) == ("skip", 4)
    view = await node.schedules.get(clean)
    assert (view.tags[0], view.catchup, view.queue) == ("mine", "one", "web1")
    await run(file, "--queue", "web2")
    assert {view.queue for view in await node.schedules.list()} == {"web2"}


async def test_imports_at_the_same_time_do_not_mix(
    node: Client, run: Import, tmp_path: Path
) -> None:
    """Each import reads what the previous one has stored."""
    files = [tmp_path / name for name in "abc"]
    for number, file in enumerate(files):
        file.write_text(f"0 1 * * * same\n{number} 2 * * * /opt/{'xyz'[number] * 20}\n")
    await asyncio.gather(*(run(file, "--source", "web1") for file in files))
    assert len(await live(node)) == 2


async def test_a_machine_in_another_zone_moves_no_times(
    node: Client, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A crontab without a time zone is imported on its own machine first, and then by CI."""
    file = tmp_path / "crontab"
    words = ["schedules", "import", str(file), "--nodes", url]

    async def zones(zone: str, *flags: str) -> tuple[int, set[str]]:
        monkeypatch.setattr(import_runner, "machine_zone", lambda: (zone, "TZ"))
        monkeypatch.setattr(read_sources, "machine_zone", lambda: (zone, "TZ"))
        code = await asyncio.to_thread(main, [*words, *flags])
        return code, {view.timezone for view in await node.schedules.list()}

    file.write_text("0 1 * * * dump\n0 2 * * * clean\n")
    assert await zones("Europe/Berlin") == (0, {"Europe/Berlin"})
    file.write_text("0 1 * * * dump\n5 2 * * * clean\n")
    assert await zones("UTC") == (2, {"Europe/Berlin"})
    assert await zones("UTC", "--timezone", "Europe/Berlin") == (0, {"Europe/Berlin"})
    assert await zones("UTC", "--timezone", "UTC") == (0, {"UTC"})


async def test_a_different_file_replaces_a_source_only_with_replace(
    node: Client, run: Import, tmp_path: Path
) -> None:
    right, wrong = tmp_path / "right", tmp_path / "wrong"
    right.write_text("0 1 * * * dump\n0 2 * * * clean\n")
    wrong.write_text("0 1 * * * other\n")
    await run(right, "--source", "web1")
    before = await live(node)
    for flag in ("--prune", "--dry-run"):
        code, done, told = await run(wrong, "--source", "web1", flag)
        assert (code, done, "--replace" in told) == (2, {}, True)
    assert await live(node) == before
    assert (await run(wrong, "--source", "web1", "--replace"))[0] == 0
    assert [*(await live(node)).values()] == ["cd; other"]


async def test_a_file_on_a_machine_with_a_new_name_runs_nothing_twice(
    node: Client, run: Import, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host name changes, as on CI runners, and the file changes too."""
    file = tmp_path / "crontab"
    file.write_text("0 1 * * * dump\n")
    await run(file)
    monkeypatch.setattr("socket.gethostname", lambda: "runner-2")
    for edit in ("PATH=/bin\n0 1 * * * dump\n", "0 2 * * * dump\n", "0 1 * * * dump -v\n"):
        file.write_text(edit)
        code, _, told = await run(file)
        assert (code, "--source" in told) == (2, True)
    assert len(await live(node)) == 1
    assert (await run(file, "--queue", "runner-2"))[0] == 0  # a separate machine's queue


async def test_prune_deletes_what_left_this_file_and_nothing_else(
    node: Client, run: Import, tmp_path: Path
) -> None:
    await node.schedules.put("own", "command", "0 1 * * *", payload={"command": "x"})
    for name in ("web1", "web2"):
        (tmp_path / name).write_text(f"0 1 * * * {name}\n0 2 * * * other {name}\n")
        await run(tmp_path / name)
    (tmp_path / "web1").write_text("0 1 * * * web1\n")
    assert "deleted" in (await run(tmp_path / "web1", "--prune"))[1].values()
    commands = sorted((await live(node)).values())
    assert commands == ["cd; other web2", "cd; web1", "cd; web2", "x"]

    # The same file under another name would run everything twice.
    (tmp_path / "copy").write_text((tmp_path / "web2").read_text())
    code, done, told = await run(tmp_path / "copy")
    assert (code, done, "--source" in told) == (2, {}, True)
    assert (await run(tmp_path / "copy", "--queue", "web3"))[0] == 0
    (tmp_path / "copy").write_text("\n")
    assert (await run(tmp_path / "copy", "--prune"))[0] == 2  # more likely a mistake than a wish
    assert len(await live(node)) == 6


async def test_one_bad_line_blocks_the_import_unless_invalid_lines_are_skipped(
    node: Client, run: Import, tmp_path: Path
) -> None:
    file = tmp_path / "crontab"
    file.write_text(
        "MAILTO=ops\n0 1 * * * good\n0 0 30 2 * never\n61 * * * * wrong\n@reboot start\n"
    )
    code, done, told = await run(file)
    assert (code, done, await live(node)) == (1, {}, {})
    assert [f"line {n}" in told for n in (2, 3, 4, 5)] == [False, True, True, True]
    assert (await run(file, "--skip-invalid", "--notify", "ops"))[:2] == (2, {})  # no such channel
    await node.transport.json("PUT", "/v1/channels/ops", {"kind": "slack", "url": "http://[::1]:9"})
    code, done, _ = await run(file, "--skip-invalid", "--notify", "ops")
    assert (code, done) == (1, {"0 1 * * * good": "created"})
    (schedule_id,) = await live(node)
    alerts: Any = await node.transport.json("GET", "/v1/alerts")
    assert [alert["schedule"] for alert in alerts["items"]] == [schedule_id]


async def test_a_folder_is_read_as_cron_does(node: Client, run: Import, tmp_path: Path) -> None:
    folder = tmp_path / "cron.d"
    folder.mkdir()
    for name in ("php", "php.dpkg-old", "php~", ".placeholder", "web_2"):
        (folder / name).write_text(f"0 1 * * * nobody run {name}\n", encoding="utf-16")
    assert len((await run(folder))[1]) == 2
    assert sorted((await live(node)).values()) == ["cd; run php", "cd; run web_2"]


def cronjob(name: str, schedule: str, **spec: Any) -> dict[str, Any]:
    pod = {"containers": [{"image": "x", "command": ["echo", name]}]}
    job = {"spec": {"template": {"spec": pod}}}
    spec = {"schedule": schedule, "jobTemplate": job, **spec}
    return {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name}, "spec": spec}


async def test_named_jobs_are_matched_by_name(node: Client, run: Import, tmp_path: Path) -> None:
    file = tmp_path / "jobs.json"

    async def told(*jobs: dict[str, Any], flags: Sequence[str] = ()) -> dict[str, str]:
        file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": jobs}))
        _, found, _ = await run(file, *flags)
        return {text.split(":")[0].removeprefix("CronJob "): word for text, word in found.items()}

    await node.schedules.put("a", "command", "0 1 * * *", payload={"command": "mine"})
    first = [cronjob("a", "0 1 * * *"), cronjob("b", "0 1 * * *", suspend=True)]
    assert await told(*first) == {"a": "created", "b": "created"}
    views = {view.schedule_id: view for view in await node.schedules.list()}
    assert len(views) == 3
    assert views["a"].payload == {"command": "mine"}  # a name that was taken
    assert views["b"].paused
    await node.schedules.pause(next(name for name in views if name[:2] == "a-"), "holidays")
    changed = [cronjob("a", "0 2 * * *"), cronjob("b", "0 2 * * *")]
    assert await told(*changed) == {"a": "changed", "b": "changed"}
    views = {view.schedule_id: view for view in await node.schedules.list()}
    assert (len(views), views["b"].paused) == (3, False)
    assert [view.note for view in views.values() if view.paused] == ["holidays"]  # by hand
    assert await told(*changed, cronjob("b", "0 3 * * *")) == {}
    # Suspending the original, as one does after a migration, does not pause the schedule.
    for jobs in ([changed[0], cronjob("b", "0 2 * * *", suspend=True)], changed):
        assert (await told(*jobs))["b"] == "changed"
        assert not (await node.schedules.get("b")).paused
    # A job of the same name from another cluster is a separate schedule, even in the same import.
    east, west = tmp_path / "east", tmp_path / "west"
    for place in (east, west):
        place.write_text(json.dumps(cronjob("c", "4 * * * *")))
    assert (await run(east, west))[0] == 2  # it would run twice
    west.write_text(json.dumps(cronjob("c", "5 * * * *")))
    assert (await run(east, west))[0] == 0
    assert len(await node.schedules.list()) == 5
    # An unreadable entry does not count as removed from its file.
    broken = {**changed[1], "spec": {}}
    assert await told(changed[0], broken, flags=["--skip-invalid"]) == {"a": "as before"}
    assert not (await node.schedules.get("b")).paused


async def test_a_refused_change_is_not_reported_as_done(
    url: str, node: Client, run: Import, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.upgrade()
    admin = (await node.access.init()).key
    async with Client(url, key=admin) as owner:
        keys = [(await owner.access.create(role, role)).key for role in ("submitter", "viewer")]
    (tmp_path / "crontab").write_text("0 1 * * * w\n")
    monkeypatch.setenv("QUORATE_KEY", keys[0])
    assert (await run(tmp_path / "crontab"))[0] == 0
    monkeypatch.setenv("QUORATE_KEY", keys[1])
    (tmp_path / "crontab").write_text("0 1 * * * x\n0 2 * * * y\n")
    code, done, told = await run(tmp_path / "crontab")
    assert (code, done, told.count("viewer")) == (1, {}, 1)
    monkeypatch.setattr(
        import_runner, "Lock", lambda *_: nullcontext()
    )  # as if the cluster refused only the schedules
    code, done, told = await run(tmp_path / "crontab")
    assert (code, set(done.values()), told.count("viewer")) == (1, {"failed"}, 1)


def test_a_finished_one_time_schedule_is_kept() -> None:
    """Its time has passed, which is not an error when the file is imported again."""
    entry = PlannedSchedule(text="@at 2020", body={"name": "x", "at": ["2020-01-01T00:00:00Z"]})
    for status, word in (("ended", "keep"), ("pending", None)):
        before = ScheduleView(schedule_id="once", status=status)
        step = ImportAction(does="change", id="once", planned=entry, body=entry.body, before=before)
        row = _validate_row(
            ImportPlanRow("file", entry, step), TimingRejection("every time in it has passed")
        )
        assert (row.step and row.step.does) == word


def test_a_dry_run_includes_manual_changes() -> None:
    before = ScheduleView(
        schedule_id="a", schedule="0 2 * * *", calendars=["closed"], on_holiday="skip"
    )
    step = ImportAction(does="keep", id="a", body={"schedule": "0 1 * * *"}, before=before)
    stored = {"timezone": "UTC", "calendars": ["closed"], "on_holiday": "skip"}
    assert import_runner._timing(step) == {"schedule": "0 2 * * *", **stored}
    step = msgspec.structs.replace(step, does="change", changes={"schedule": "0 3 * * *"})
    assert import_runner._timing(step) == {"schedule": "0 3 * * *", **stored}


@pytest.mark.parametrize(
    ("folder", "command"), [("deploy/cron", "php x"), ("spool/cron", "www-data php x")]
)
async def test_only_the_spool_directory_rules_out_a_user_column(
    node: Client, run: Import, tmp_path: Path, folder: str, command: str
) -> None:
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "app").write_text("* * * * * www-data php x\n")
    assert (await run(tmp_path / folder / "app"))[0] == 0
    assert [*(await live(node)).values()] == [f"cd; {command}"]


async def test_a_cronjob_moves_from_a_worker_to_kubernetes_only_on_request(
    node: Client, run: Import, url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "jobs.json"
    file.write_text(json.dumps(cronjob("a", "30 2 * * *", timeZone="Europe/Berlin")))
    assert (await run(file, "--run-on", "worker"))[0] == 0
    code, _, errors = await run(file)
    assert (code, "--run-on worker" in errors) == (2, True)
    assert (await node.schedules.get("a")).name == "command"
    words = ["schedules", "import", str(file), "--run-on", "kubernetes", "--nodes", url]
    assert await asyncio.to_thread(main, words) == 0
    assert "quorate worker --kubernetes" in capsys.readouterr().out
    stored = await node.transport.json("GET", "/v1/schedules/a")
    assert (stored["name"], stored["payload"]["image"]) == ("kubernetes", "x")
    assert stored["dst"] == {"gap": "skip", "overlap": "both"}
    assert set((await run(file))[1].values()) == {"as before"}
    file.write_text(json.dumps(cronjob("a", "@every 1h")))
    assert (await run(file))[0] == 0
    assert (await node.schedules.get("a")).every_seconds == 3600


async def test_a_systemd_timer_is_refused_as_such(run: Import, tmp_path: Path) -> None:
    (tmp_path / "a.timer").write_text("# Nightly\n[Timer]\nOnCalendar=daily\n")
    code, _, errors = await run(tmp_path / "a.timer")
    assert (code, "line 2: systemd units" in errors) == (2, True)
