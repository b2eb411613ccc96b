"""Tests that the failover drill restarts the leader that it killed, even after errors."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorate import Client, Unavailable
from quorate.cli import main
from quorate.contrib.drill import kill_and_restart_leader as command
from quorate.contrib.drill import leader_failover
from quorate.contrib.drill.background_load import longest_gap
from quorate.contrib.drill.drill_context import DrillContext, Options
from quorate.contrib.drill.kill_and_restart_leader import OperatorCommand, parse_command_line
from quorate.contrib.drill.leader_failover import LeaderFailoverDrill, check_majority
from quorate.contrib.drill.report import DrillReport
from quorate.contrib.drill.step import DrillError
from quorate.contrib.drill.worker_attempt_log import Run
from quorate.contrib.drill.worker_pool import WorkerPool


class Cluster:
    """A fake client of three nodes. The leader's id is in a file, so that scripts can change it."""

    def __init__(self, folder: Path) -> None:
        self.transport = SimpleNamespace(nodes=["http://n1"])
        self.leads = folder / "leads"
        self.leads.write_text("n1")
        self.connected = {"n1", "n2", "n3"}

    async def cluster(self, *, consistency: str | None = None) -> dict[str, Any]:
        leader = self.leads.read_text()
        if not leader:
            raise Unavailable("nobody leads")
        members = [
            {"id": node, "standing": "voter", "connected": node in self.connected}
            for node in ("n1", "n2", "n3")
        ]
        return {"leader_id": leader, "leader": f"http://{leader}", "members": members}

    async def transfer_leadership(self, to: str) -> None:
        self.leads.write_text(to)


Make = Callable[..., LeaderFailoverDrill]


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


@pytest.fixture
def make(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Make:
    """Returns a factory for drills whose kill and start commands are shell scripts in
    `tmp_path`."""
    monkeypatch.setattr(leader_failover, "WATCH_SECONDS", 0.0)

    def made(kill: str, start: str) -> LeaderFailoverDrill:
        scripts = [("sh", "-c", f"cd {tmp_path}; {script}", "sh") for script in (kill, start)]
        options = Options(kill_command=scripts[0], start_command=scripts[1])
        report = DrillReport(drill="failover", id="drill-1", summary="", began="")
        client = cast(Client, cluster)
        return LeaderFailoverDrill(
            DrillContext(client, options, "drill-1", tmp_path, report, lambda text: None)
        )

    return made


def judged(drill: LeaderFailoverDrill) -> list[tuple[str, bool]]:
    return [(c.found, c.passed) for c in drill.context.report.criteria]


async def until(path: Path) -> None:
    while not path.exists():  # noqa: ASYNC110  (another process makes it)
        await asyncio.sleep(0.01)


@pytest.mark.real
async def test_an_aborted_kill_comes_to_its_end_before_the_start(
    make: Make, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "gate")
    drill = make("touch begun; read x < gate; echo killed >> story", "echo started $* >> story")
    kill = asyncio.create_task(drill.kill())
    await until(tmp_path / "begun")
    kill.cancel()
    await asyncio.gather(kill, return_exceptions=True)
    back = asyncio.create_task(drill.fail_back())  # n1 still leads
    await asyncio.sleep(0)
    (tmp_path / "gate").write_text("go\n")
    await back
    assert (tmp_path / "story").read_text() == "killed\nstarted n1 http://n1\n"
    assert judged(drill) == [("n1", True)]


@pytest.mark.real
async def test_the_leader_is_started_also_when_its_kill_failed(make: Make, tmp_path: Path) -> None:
    drill = make("echo no such unit; exit 3", "touch started")
    with pytest.raises(DrillError, match="ended with exit code 3: no such unit"):
        await drill.kill()
    await drill.fail_back()
    assert (tmp_path / "started").exists()


@pytest.mark.real
async def test_a_kill_command_that_hangs_is_terminated(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "COMMAND_SECONDS", 0.1)
    os.mkfifo(tmp_path / "gate")
    drill = make("read x < gate; touch late", "touch started")
    with pytest.raises(DrillError, match="did not end"):
        await drill.kill()
    monkeypatch.setattr(command, "COMMAND_SECONDS", 30.0)
    await drill.fail_back()
    assert (tmp_path / "started").exists()
    with pytest.raises(OSError):  # nobody reads there any more
        os.open(tmp_path / "gate", os.O_WRONLY | os.O_NONBLOCK)


@pytest.mark.real
async def test_a_start_command_that_does_not_return_may_be_the_node(
    make: Make, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(tmp_path / "gate")
    drill = make("printf n2 > leads", "read x < gate; touch lived")
    await drill.kill()
    monkeypatch.setattr(command, "COMMAND_SECONDS", 0.1)
    with pytest.raises(DrillError, match="did not end within"):
        await drill.fail_back()
    assert cluster.leads.read_text() == "n1"  # Leadership was transferred back anyway.
    (tmp_path / "gate").write_text("go\n")
    await until(tmp_path / "lived")


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_a_leader_that_does_not_come_back_is_reported(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(self: Cluster, to: str) -> None:
        raise Unavailable(f"{to} is not up")

    monkeypatch.setattr(Cluster, "transfer_leadership", refuse)
    monkeypatch.setattr(leader_failover, "BACK_SECONDS", 0.1)
    monkeypatch.setattr(leader_failover, "RESTART_SECONDS", 0.1)
    drill = make("printf n2 > leads", "true")
    await drill.kill()
    assert "n1 is not up" in str(await drill.fail_back())
    assert judged(drill) == [("n2", False)]


@pytest.mark.real
async def test_a_node_that_was_taken_for_running_is_started_once_more(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def to_a_running_one(self: Cluster, to: str) -> None:
        if not (tmp_path / "runs").exists():
            raise Unavailable(f"{to} is not up")
        self.leads.write_text(to)

    monkeypatch.setattr(Cluster, "transfer_leadership", to_a_running_one)
    monkeypatch.setattr(leader_failover, "RESTART_SECONDS", 0.1)
    drill = make("printf n2 > leads", "test -e asked && touch runs; touch asked")
    await drill.kill()
    await drill.fail_back()
    assert judged(drill) == [("n1", True)]


@pytest.mark.real
async def test_a_leader_that_is_still_ending_is_not_back(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drill = make("true", "echo x >> starts")  # The killed node still leads for a moment.
    await drill.kill()
    look = Cluster.cluster

    async def ends(self: Cluster, *, consistency: str | None = None) -> dict[str, Any]:
        view = await look(self, consistency=consistency)
        if (tmp_path / "starts").read_text() == "x\n":
            self.leads.write_text("n2")
        return view

    monkeypatch.setattr(Cluster, "cluster", ends)
    await drill.fail_back()
    assert (tmp_path / "starts").read_text() == "x\nx\n"
    assert judged(drill) == [("n1", True)]


@pytest.mark.real
async def test_the_current_leader_is_killed(make: Make, cluster: Cluster, tmp_path: Path) -> None:
    drill = make("echo $1 > killed", "true")
    cluster.leads.write_text("n3")  # it has changed since the drill began
    await drill.kill()
    assert (tmp_path / "killed").read_text() == "n3\n"
    assert drill.context.report.notes == ["The leader was n3."]


async def test_a_leader_that_the_cluster_cannot_do_without_is_not_killed(
    make: Make, cluster: Cluster, tmp_path: Path
) -> None:
    cluster.connected = {"n1", "n3"}
    drill = make("touch killed", "touch started")
    with pytest.raises(DrillError, match="only 1 of 3 voters"):
        await drill.kill()
    assert await drill.fail_back() == "leadership was never moved"
    assert not (tmp_path / "killed").exists()


def test_only_first_attempts_count_for_the_longest_gap() -> None:
    runs = [
        Run("1", 1, "pid 7", 1.0, 1.1),
        Run("2", 1, "pid 7", 60.0),
        Run("2", 2, "pid 8", 90.0),
        Run("of the baseline", 2, "pid 8", 95.0),
    ]
    starts = leader_failover.first_starts(runs, ["1", "2"])
    assert longest_gap(starts, since=2.0, until=max(starts)) == 59.0


def test_learners_are_no_majority() -> None:
    row = {"standing": "voter", "connected": True}
    voters = [{"id": f"n{n}", **row} for n in range(3)]
    check_majority(voters, "n0")
    with pytest.raises(DrillError):
        check_majority([*voters[:2], {**voters[2], "standing": "learner"}], "n0")


async def test_a_worker_is_known_before_the_next_one_is_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, begins = object(), asyncio.Event()

    async def start(*_: object, **__: object) -> object:
        if not pool.workers:
            return first
        begins.set()
        return await asyncio.Event().wait()

    pool = WorkerPool(tmp_path, [], "drill-1")
    monkeypatch.setattr(asyncio, "create_subprocess_exec", start)
    hiring = asyncio.create_task(pool.start_workers(2))
    await asyncio.wait_for(begins.wait(), 5.0)
    hiring.cancel()  # the drill is aborted
    await asyncio.gather(hiring, return_exceptions=True)
    assert [worker._process for worker in pool.workers] == [first]


@pytest.mark.real
async def test_ctrl_c_and_a_lost_terminal_do_not_reach_a_command(tmp_path: Path) -> None:
    script = f"kill -INT $$; kill -HUP $$; touch {tmp_path / 'done'}"
    await OperatorCommand(parse_command_line(f"sh -c '{script}'"), tmp_path / "log").done()
    assert (tmp_path / "done").exists()


@pytest.mark.parametrize(
    ("flag", "line", "said"),
    [
        ("--start-command", "systemctl start 'quorate", "No closing quotation"),
        ("--kill-command", "no-such-program-anywhere", "names no program"),
        ("--kill-command", " ", "names no program"),
        ("--kill-command", "", "names no program"),
    ],
)
def test_a_command_that_cannot_run_is_refused_before_the_cluster_is_asked(
    flag: str, line: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    others = {"--kill-command": "true", "--start-command": "true", flag: line}
    flags = [part for pair in others.items() for part in pair]
    nobody = ["--nodes", "http://127.0.0.1:1", "--retry-seconds", "0.1"]
    assert main(["drill", "failover", *flags, *nobody]) == 2
    told = capsys.readouterr().err
    assert f"{flag} is invalid: " in told
    assert said in told
