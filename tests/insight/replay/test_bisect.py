"""Who began a trouble, found in a kept log or in the data folder of a node."""

import asyncio
import json
from pathlib import Path

import pytest
from past_rig import START_MS, keep, limited, signed, submitted

from cluster.insight.replay.__main__ import main
from cluster.insight.replay.bisect import ACTIONS_MAX
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import CancelJobs, KeyColumns
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import NO_RATE
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.schedules.commands import PutSchedule, TriggerSchedule
from cluster.machine.stored.templates.commands import StoreTemplate
from cluster.machine.stored.tenants.task_names import qualified_task_name
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.commands import RegisterWorker, RemoveWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.cli import main as command_line
from quorate.cli.bisect_and_incident import show_bisect
from quorate.clients.client import Client
from quorate.testing import local_node
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

pytestmark = pytest.mark.usefixtures("forked")

STORY = [
    (0, limited("bob", 50)),
    (60, signed("eve", SetControl("queue", "other", True))),
    (120, submitted(30)),
    (131, limited("ann", 5)),
    (200, submitted(1, "carl")),
    (500, submitted(1, "carl")),
    (600, limited("dora", 100)),
]


def asked(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, dict[str, object]]:
    code = main(["bisect", *arguments])
    return code, json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("backups", [(0,), (0, 2, 4), (0, 6)])
def test_it_finds_the_entry_and_the_person(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], backups: tuple[int, ...]
) -> None:
    keep(tmp_path, STORY, backups)
    code, told = asked(capsys, "--until", "concurrency(mail) < 50", str(tmp_path))
    assert (code, told["at"], told["index"]) == (0, "2025-12-01T14:02:11.000Z", 5)
    show_bisect(told)
    assert capsys.readouterr().out.splitlines()[0] == (
        "2025-12-01 14:02:11Z  ann: concurrency of queue mail from 50 to 5"
    )


def test_a_trouble_that_comes_later_names_what_was_done_before(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keep(tmp_path, STORY)
    code, told = asked(capsys, "--until", "oldest(mail) > 5m", str(tmp_path))
    assert (code, told["at"], told["did"]) == (0, "2025-12-01T14:07:00.000Z", [])
    before = [(act["by"], act["what"]) for act in told["before"]]
    assert before == [  # nothing of eve, who has paused another queue
        ("ann (0123)", "concurrency of queue mail from 50 to 5"),
        ("bob (0123)", "concurrency of queue mail from unlimited to 50"),
    ]
    assert told["submitted"] == [
        {"by": "bob (0123)", "task": "send", "jobs": 30},
        {"by": "carl (0123)", "task": "send", "jobs": 1},
    ]


@pytest.mark.parametrize("command", [CancelJobs([1], ""), SetControl("queue", "mail", True)])
def test_a_wait_gets_too_long_between_entries_and_the_next_is_not_to_blame(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: object
) -> None:
    """It is found also if that entry ends it."""
    keep(tmp_path, [(10, submitted(1)), (3_000, signed("ann", command))])
    code, told = asked(capsys, "--until", "oldest(mail) > 5m", str(tmp_path))
    assert (code, told["at"]) == (0, "2025-12-01T14:05:10.000Z")
    assert told["did"] == told["before"] == []


def test_the_first_entry_of_a_range_may_begin_the_trouble(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keep(tmp_path, STORY)
    since = "--from", "2025-12-01T14:02:05Z"
    code, told = asked(capsys, "--until", "concurrency(mail) < 50", *since, str(tmp_path))
    assert (code, told["at"]) == (0, "2025-12-01T14:02:11.000Z")


def test_what_is_done_to_many_is_told_once_with_who_did_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Only the first of its commands is signed."""
    many = [CancelJobs([job_id], "", 31) for job_id in (1, 2, 3)]
    again = [Undo(31, page) for page in (0, 1, 2)]
    told = [submitted(30), BeginUndo("cancel jobs"), signed("ann", many[0]), *many[1:]]
    told += [signed("bob", again[0]), *again[1:]]
    keep(tmp_path, [*enumerate(told), (600, submitted(1))])
    _, found = asked(capsys, "--until", "oldest(mail) > 5m", str(tmp_path))
    assert [(act["by"], act["what"]) for act in found["before"]] == [  # type: ignore[attr-defined]
        ("bob (0123)", "undid 'cancel jobs' of 3, undo 31"),
        ("ann (0123)", "cancelled jobs 1 by 'cancel jobs', undo 31"),
    ]


def test_a_release_without_a_task_is_told_once_and_hides_no_person(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """However many workers it has."""
    new = WorkerSpec("w", 4, ("mail",), ("sent",), {RELEASE_LABEL: "v2"})
    story = [*enumerate([limited("ann", 5), *[RegisterWorker(new)] * 20, submitted(30)])]
    removed = [(100 + n, RemoveWorker(n, lost=True)) for n in range(2, 20)]
    keep(tmp_path, [*story, *removed, (600, submitted(1))])
    _, found = asked(capsys, "--until", "oldest(mail) > 5m", str(tmp_path))
    what = [act["what"] for act in found["before"]]  # type: ignore[attr-defined]
    assert what == [
        "removed worker w19 (w)", "removed worker w18 (w)", "removed worker w17 (w)",
        "worker w came, release v2, with sent, without send",
        "concurrency of queue mail from unlimited to 5",
    ]  # fmt: skip
    _, found = asked(capsys, "--until", "waiting(mail) > 5", str(tmp_path))
    assert [act["what"] for act in found["before"]] == [  # type: ignore[attr-defined]
        "worker w came, release v2, with sent, without send",
        "concurrency of queue mail from unlimited to 5",
    ]


def test_who_changed_the_template_of_the_jobs_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store = signed("ann", StoreTemplate("red.report", "0", b"{}"))
    spec = JobSpec("send", "red.mail", tags=("template:report@1",))
    keep(tmp_path, [(0, store), (60, SubmitJobs([JobGroup(spec, [b"1"] * 9)]))])
    _, found = asked(capsys, "--until", "waiting(red.mail) > 5", str(tmp_path))
    assert [act["what"] for act in found["before"]] == [  # type: ignore[attr-defined]
        "created template red.report"
    ]


def suspects(
    folder: Path, capsys: pytest.CaptureFixture[str], until: str, *commands: object
) -> list[str]:
    """What is named before a trouble that begins after these commands."""
    keep(folder, [*enumerate(commands), (600, submitted(1))])
    _, found = asked(capsys, "--until", until, str(folder))
    return [act["what"] for act in found["before"]]  # type: ignore[attr-defined]


def test_whatever_holds_back_the_jobs_of_a_queue_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A pause of their task stops them as well as one of the queue does."""
    settings = [
        SetControl("task", "send", True), SetControl("task", "bake", True),
        SetLimit("task", qualified_task_name("red", "send"), concurrency=1),
        SetLimit("task", qualified_task_name("blue", "send"), concurrency=1),
        SetLimit("tenant", "red", concurrency=2), SetLimit("tenant", "blue", concurrency=2),
        SetLimit("key", "red.customer", concurrency=3), SetLimit("key", "red.api", concurrency=3),
        SetLimit("key", "red.customer", "c1", 4), SetLimit("key", "red.customer", "c2", 4),
    ]  # fmt: skip
    jobs = SubmitJobs([JobGroup(JobSpec("send", "red.mail"), [b"1"])])
    keys = KeyColumns(("red.customer",), [["c1"]])
    signs = [signed("ann", each) for each in settings]
    assert suspects(tmp_path, capsys, "oldest(red.mail) > 5m", *signs, [jobs, keys]) == [
        "concurrency of key red.customer c1 from unlimited to 4",
        "concurrency of key red.customer from unlimited to 3",
        "concurrency of tenant red from unlimited to 2",
        "concurrency of task red.send from unlimited to 1",
        "paused task send",
    ]


def test_a_task_is_held_back_by_its_queue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    story = submitted(1), signed("ann", SetControl("queue", "mail", True))
    assert suspects(tmp_path, capsys, "running(task send) < 1", *story) == ["paused queue mail"]


def test_a_setting_that_still_holds_is_not_crowded_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    harmless = [signed("bob", SetControl("queue", "mail", jobs_max=100 + n)) for n in range(30)]
    story = limited("ann", 50), limited("ann", 1), *harmless, submitted(1)
    found = suspects(tmp_path, capsys, "oldest(mail) > 5m", *story)
    assert found[ACTIONS_MAX:] == ["concurrency of queue mail from 50 to 1"]


def test_rates_are_told_as_people_write_them(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rates = rate_of(100, 1_000, 0), rate_of(3, 600_000, 2), NO_RATE
    story = [signed("ann", SetLimit("queue", "mail", rate=rate)) for rate in rates]
    assert suspects(tmp_path, capsys, "oldest(mail) > 5m", *story, submitted(1)) == [
        "rate of queue mail from 3/10m (2 at once) to unlimited",
        "rate of queue mail from 100/s to 3/10m (2 at once)",
        "rate of queue mail from unlimited to 100/s",
    ]


def test_runs_of_a_schedule_are_no_stranger_s(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = TimingPlan((Trigger("", 1_000),))
    schedule = PutSchedule("nightly", JobSpec("send", "mail"), b"1", "", 0, 0, plan=plan)
    keep(tmp_path, [*enumerate([schedule, *[TriggerSchedule("nightly")] * 3])])
    _, found = asked(capsys, "--until", "waiting(mail) > 2", str(tmp_path))
    assert found["submitted"] == [{"by": "schedule nightly", "task": "send", "jobs": 3}]


def test_only_the_range_that_is_asked_for_counts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keep(tmp_path, STORY)
    until = ("--until", "concurrency(mail) < 50")
    code, told = asked(capsys, *until, "--to", "2025-12-01T14:02:00Z", str(tmp_path))
    assert (code, told["found"], told["already_at"]) == (1, False, None)
    code, told = asked(capsys, *until, "--from", "2025-12-01T14:03:00Z", str(tmp_path))
    assert (code, told["found"], told["already_at"]) == (1, False, "2025-12-01T14:03:00.000Z")
    show_bisect(told)
    assert capsys.readouterr().out.splitlines()[:2] == [  # the log itself reaches back further
        "concurrency(mail) < 50: already true at 2025-12-01 14:03:00Z, where the search begins",
        "Try an earlier --from",
    ]
    assert main(["bisect", *until, "--to", "2025-11-01T00:00:00Z", str(tmp_path)]) == 1
    assert "reaches back to 2025-12-01T14:00:00.000Z only" in capsys.readouterr().err


def test_a_gap_in_the_log_is_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    keep(whole, STORY, (0, 6))
    keep(cut, STORY[:2])
    for log, short in zip(whole.glob("*.kept"), cut.glob("*.kept"), strict=True):
        log.write_bytes(short.read_bytes())
    assert main(["bisect", "--until", "paused(mail)", str(whole)]) == 1
    assert "does not lead from entry 3 to 7" in capsys.readouterr().err


@pytest.mark.real
async def test_jobs_wait_on_while_nothing_enters_the_log(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Nothing does where the only queue is stuck."""
    async with local_node() as url, Client(url) as client:
        await client.submit("send", queue="mail")
        asks = ["--nodes", url, "--until", "oldest(mail) > 0.001s"]
        assert await asyncio.to_thread(command_line, ["bisect", *asks]) == 0
        file = str(tmp_path / "mail.incident")
        assert await asyncio.to_thread(command_line, ["incident", "export", file, *asks]) == 0
        assert json.loads(capfd.readouterr().out.splitlines()[1])["shows_it"]
        early = "--to", "2001-01-01T00:00:00Z"
        assert await asyncio.to_thread(command_line, ["bisect", *asks, *early]) == 1
    assert "quorate: the node's data reaches back to" in capfd.readouterr().err


def test_time_goes_on_only_as_far_as_the_log_is_known_to_be_quiet(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keep(tmp_path, [(10, submitted(1)), (900, [])])
    late = "--until", "oldest(mail) > 20m"
    for last_s, code in ((900, 0), (901, 1)):  # a log that lacks the end tells nothing of it
        quiet = "--quiet", str(START_MS + last_s * 1_000), str(START_MS + 2_000_000)
        assert asked(capsys, *late, *quiet, str(tmp_path))[0] == code
    assert asked(capsys, *late, "--to", "2025-12-01T15:00:00Z", str(tmp_path))[0] == 1
    between = "--to", "2025-12-01T14:10:00Z"
    assert asked(capsys, "--until", "oldest(mail) > 5m", *between, str(tmp_path))[0] == 0


async def test_the_log_of_a_node_at_work_is_read(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with local_node(tmp_path / "n1") as url, Client(url) as client:
        await client.queues.pause("mail")
        code, told = asked(capsys, "--until", "paused(mail)", str(tmp_path / "n1"))
        assert (code, told["did"][0]["what"]) == (0, "paused queue mail")


@pytest.mark.parametrize(
    ("arguments", "code", "why"),
    [
        (["--until", "paused(mail)", "nowhere"], 1, "nowhere has neither a node's data nor"),
        (["--until", "mail is late", "."], 2, "is not a valid condition"),
        (["--until", "paused(mail)", "--from", "25:00", "."], 2, "such as 14:02"),
    ],
)
def test_bad_input(
    arguments: list[str], code: int, why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bisect", *arguments]) == code
    assert why in capsys.readouterr().err


@pytest.mark.real
@pytest.mark.parametrize(
    ("arguments", "code", "why"),
    [
        (["bisect", "--until", "pausd(mail)"], 2, "'pausd' is not known"),
        (["bisect", "--until", "paused(mail)", "--to", "25:00"], 2, "such as 14:02"),
        (
            ["incident", "export", "x.incident", "--until", "mail is late"],
            2,
            "is not a valid condition",
        ),
        (["incident", "export", "no/x.incident", "--until", "paused(m)"], 1, "there is no folder"),
        (["incident", "export", ".", "--until", "paused(mail)"], 1, ". is a folder"),
    ],
)
def test_bad_input_is_refused_before_a_node_is_asked(
    arguments: list[str], code: int, why: str, capfd: pytest.CaptureFixture[str]
) -> None:
    nobody = ("--nodes", "http://127.0.0.1:1")
    assert command_line([*arguments, *nobody]) == code
    assert why in capfd.readouterr().err
