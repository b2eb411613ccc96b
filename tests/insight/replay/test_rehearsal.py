"""Whether this release goes on as a cluster did, by its log and the digests of its nodes."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import ANY

import msgspec
import pytest
from msgspec.structs import replace
from past_rig import keep, limited, submitted

from cluster.backup.log_archive import read_entries
from cluster.insight.replay.__main__ import main
from cluster.insight.replay.recorded_log import open_recorded_log
from cluster.insight.replay.upgrade_rehearsal import rehearse
from cluster.machine.apply import Strictness
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.commands import SetLimit, SubmitJobs
from cluster.machine.effects import Effects
from cluster.machine.reducers.limits.changes import set_limit
from cluster.machine.reducers.registry import REDUCERS
from cluster.machine.state import State
from quorate.cli import main as quorate
from quorate.cli import upgrade_rehearsal
from quorate.cli.rehearsal_log_streaming import follow_in_rounds
from quorate.clients.client import Client
from quorate.clients.resources.backups import Backups
from quorate.errors import Conflict
from quorate.testing import local_node
from quorate.wire.archived_log_format import MAGIC, encode_record
from tests.backup.backup_rig import write_backup

pytestmark = pytest.mark.usefixtures("forked")

STORY = [(0, limited("bob", 50)), (60, submitted(30)), (120, limited("ann", 5))]


@pytest.fixture(autouse=True)
def same_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is set for the whole process, which is mostly one of its own."""
    monkeypatch.setattr(Strictness, "report", Strictness.report)


def rehearsed(
    capsys: pytest.CaptureFixture[str], folder: Path, *marks: dict[str, object]
) -> tuple[int, dict[str, object]]:
    code = main(["rehearse", f"--marks={json.dumps(marks)}", str(folder)])
    return code, json.loads(capsys.readouterr().out)


def test_equal_digests_are_good(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state: State = keep(tmp_path, STORY, (0, 2))
    code, told = rehearsed(capsys, tmp_path, {"who": "n1", "index": 9, "digest": state.digest})
    assert (code, told["good"], told["entries"], told["compared"]) == (0, True, 3, 5)


def test_the_first_difference_is_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    keep(tmp_path, STORY)
    wrong = {"who": "n1", "index": 3, "digest": 1}
    code, told = rehearsed(capsys, tmp_path, wrong)
    assert (code, told["good"], told["differs"], told["equal"]) == (1, False, wrong, 3)


def test_a_reducer_that_raises_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    keep(tmp_path, STORY)

    def broken(*_: object) -> None:
        raise KeyError("new")

    monkeypatch.setattr(Strictness, "raise_bugs", False)
    monkeypatch.setitem(REDUCERS, SubmitJobs, broken)
    code, told = rehearsed(capsys, tmp_path)
    assert (code, told["bugs"]) == (1, ["KeyError: 'new'"])


@pytest.mark.real
async def test_a_node_makes_a_snapshot_only_where_its_log_has_none(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    saved: list[Path] = []
    save = Backups.save

    async def count(self: Backups, path: Path, *, history: bool) -> dict[str, object]:
        saved.append(path)
        return await save(self, path, history=history)

    monkeypatch.setattr(Backups, "save", count)
    async with local_node() as url, Client(url) as client:
        await client.submit("send")
        for _ in range(3):
            code = await asyncio.to_thread(quorate, ["rehearse", "--nodes", url, "--json"])
            told = json.loads(capfd.readouterr().out)
            assert (code, told["states"], told["first"], len(saved)) == (0, 1, 1, 1)


@pytest.mark.real
async def test_of_a_long_log_only_the_end_is_fetched(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    asked: list[float] = []
    save_log = Backups.save_log

    async def save(self: Backups, path: Path, *, since: datetime) -> None:
        asked.append((datetime.now(UTC) - since).total_seconds() // 60)
        await save_log(self, path, since=since)

    monkeypatch.setattr(Backups, "save_log", save)
    async with local_node() as url, Client(url) as client:
        await client.submit("noop")
        for bytes_max in (upgrade_rehearsal.LOG_BYTES_MAX, 1):
            monkeypatch.setattr(upgrade_rehearsal, "LOG_BYTES_MAX", bytes_max)
            assert await asyncio.to_thread(quorate, ["rehearse", "--nodes", url, "--json"]) == 0
    assert asked == [60, 60, 1]  # once more as far as the state that a young log needs
    assert all(json.loads(line)["good"] for line in capfd.readouterr().out.splitlines())


@pytest.mark.real
async def test_where_digests_differ_a_state_is_fetched_to_tell_the_fields(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[list[str]] = []

    def answer(_: str, *arguments: str) -> tuple[int, dict[str, object]]:
        states = [each.partition("=")[2] for each in arguments if each.startswith("--state=")]
        assert all(Path(each).stat().st_size for each in states)
        asked.append(states)
        told = {"good": False, "differs": {"index": 1}, "states": 1, "fields": []}
        return 1, told | {"is_short": False}

    monkeypatch.setattr(upgrade_rehearsal, "run_and_capture", answer)
    async with local_node() as url:
        assert await asyncio.to_thread(quorate, ["rehearse", "--nodes", url, "--json"]) == 1
    assert [len(each) for each in asked] == [0, 1]


def wrong_limit(state: State, command: SetLimit, effects: Effects) -> Result:
    """A release that allows one more than it was told."""
    more = (command.concurrency or 0) + 1
    return set_limit(state, replace(command, concurrency=more), effects)


def test_a_field_is_followed_back_to_its_command_where_digests_do_not_tell(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    keep(tmp_path, [*STORY, (180, submitted(1))], (0, 3))
    monkeypatch.setitem(REDUCERS, SetLimit, wrong_limit)
    code, told = rehearsed(capsys, tmp_path)
    assert (code, told["differs"], told["states"]) == (1, None, 1)
    assert [each for each in told["fields"] if each["kind"] == "limits"] == [{
        "kind": "limits", "name": "queue", "field": "concurrency", "here": "6", "there": "5",
        "entry": 4, "command": "SetLimit", "first_entry": 2, "first_command": "SetLimit",
    }]  # fmt: skip


def test_a_young_log_is_held_against_the_state_that_a_node_has_now(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    state, now = keep(tmp_path / "log", STORY), tmp_path / "state.tar"
    write_backup(now, state, len(STORY) + 1)
    arguments = ["rehearse", f"--state={now}", str(tmp_path / "log")]
    assert main(arguments) == 0
    assert json.loads(capsys.readouterr().out)["states"] == 1
    monkeypatch.setitem(REDUCERS, SetLimit, wrong_limit)
    assert main(arguments) == 1
    assert "concurrency" in [
        each["field"] for each in json.loads(capsys.readouterr().out)["fields"]
    ]


def test_a_log_that_ends_too_early_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Who has fetched it from a busy cluster fetches it again."""
    keep(tmp_path, STORY)
    for index, is_short in ((4, False), (5, True)):
        _, told = rehearsed(capsys, tmp_path, {"who": "n1", "index": index, "digest": 1})
        assert (told["good"], told["is_short"]) == (False, is_short)


def test_the_entry_and_its_commands_are_named_where_an_answer_is_another_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    keep(tmp_path, [*STORY, (180, submitted(1))], (0, 3))
    monkeypatch.setitem(REDUCERS, SubmitJobs, lambda *_: Rejected.FULL)
    code, told = rehearsed(capsys, tmp_path)
    assert (code, told["equal"], told["commands"]) == (1, 2, ["SubmitJobs"])
    assert told["differs"] == {"who": "the kept log", "index": 3, "digest": ANY}
    jobs = [each["here"] for each in told["fields"] if each["kind"] == "job"]
    assert jobs == ["is missing"]


def test_a_digest_that_nobody_knows_any_more_is_not_compared(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keep(tmp_path, STORY)
    (file,) = tmp_path.glob("*.kept")
    entries = [encode_record(index, 0, entry) for index, _, entry in read_entries(file)]
    file.write_bytes(MAGIC + b"".join(entries))
    code, told = rehearsed(capsys, tmp_path)
    assert (code, told["entries"], told["compared"]) == (1, 3, 0)


@pytest.mark.real
async def test_the_log_is_followed_while_it_grows(tmp_path: Path) -> None:
    rounds: list[dict[str, object]] = []

    async def judge(folder: Path) -> bool:
        rounds.append(msgspec.to_builtins(rehearse(open_recorded_log(str(folder), tmp_path), ())))
        return False

    async with local_node() as url, Client(url) as client:
        following = asyncio.create_task(follow_in_rounds(client, 0.01, tmp_path, judge))
        while not following.done():
            await client.submit("send", {}, queue="mail")
        await following
        members = await client.members.list()
    (told,) = rounds
    assert told["differs"] is None
    assert (told["fields"], told["states"], len(members)) == ([], 1, 1)


def test_a_log_to_follow_and_one_that_was_do_not_go_together(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert quorate(["rehearse", "--for", "1h", "--data", "x"]) == 2
    assert "give only one" in capsys.readouterr().err


@pytest.mark.real
async def test_following_goes_on_where_the_first_pass_has_ended(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The cluster does not wait while its past is applied, which takes minutes for a large one."""
    answer, meanwhile = upgrade_rehearsal.run_and_capture, list[int]()
    async with local_node() as url, Client(url) as client:

        async def work() -> None:
            for _ in range(5):
                await client.submit("send")
            meanwhile.append((await client.cluster())["applied_index"])

        def slow(*arguments: str) -> tuple[int, object]:
            asyncio.run_coroutine_threadsafe(work(), loop).result()
            return answer(*arguments)

        loop = asyncio.get_running_loop()
        monkeypatch.setattr(upgrade_rehearsal, "run_and_capture", slow)
        await client.submit("send")
        words = ["rehearse", "--for", "0.01s", "--nodes", url, "--json"]
        assert await asyncio.to_thread(quorate, words) == 0
    past, followed = map(json.loads, capfd.readouterr().out.splitlines())
    assert followed["first"] <= past["last"]
    assert followed["last"] >= meanwhile[-1]


@pytest.mark.real
async def test_entries_that_were_gone_before_they_were_read_are_named(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    follow_log, asked = Backups.follow_log, list[int]()

    async def too_late(self: Backups, path: Path, after: int) -> AsyncIterator[int]:
        asked.append(after)
        if len(asked) == 1:
            async with Client(url) as client:
                await client.submit("send")
            raise Conflict("the log went on")
        async with aclosing(follow_log(self, path, after)) as told:
            async for reached in told:
                yield reached

    monkeypatch.setattr(Backups, "follow_log", too_late)
    async with local_node() as url:
        words = ["rehearse", "--for", "0.01s", "--nodes", url]
        assert await asyncio.to_thread(quorate, words) == 0
    assert f"entries {asked[0] + 1} to {asked[1]} were not followed" in capfd.readouterr().err


@pytest.mark.real
@pytest.mark.parametrize("given", ["", "bin/quorate"])
def test_another_release_rehearses_what_was_asked(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], given: str
) -> None:
    program = tmp_path / "bin" / "quorate"
    program.parent.mkdir()
    program.write_text('#!/bin/sh\necho "$@"\nexit 1\n')
    program.chmod(0o700)
    words = ["--nodes", "http://127.0.0.1:22999", "--for", "1m", "--json"]
    assert quorate(["rehearse", "--release", str(tmp_path / given), *words]) == 1
    assert capfd.readouterr().out == "rehearse --nodes=http://127.0.0.1:22999 --for=60.0s --json\n"


@pytest.mark.real
def test_a_checkout_is_a_release_and_another_folder_is_none(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    words = ["rehearse", "--release", str(tmp_path), "--data", "x"]
    assert quorate(words) == 2
    assert "virtual environment" in capfd.readouterr().err
    assert quorate(["rehearse", "--release", sys.executable, "--data", "x"]) == 2
    (tmp_path / "quorate").mkdir()
    (tmp_path / "quorate" / "__init__.py").touch()
    (tmp_path / "quorate" / "__main__.py").write_text("print('the next one')")
    assert quorate(words) == 0
    assert capfd.readouterr().out == "the next one\n"
