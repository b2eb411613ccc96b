"""The command line as a user meets it: real processes, exit codes, one-line errors."""

import asyncio
import json
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import ObservedNode, Request, StartWorker

from cluster.actors.history.member_removal_check import HistoryAtRisk
from cluster.consensus import MembershipError
from cluster.machine.feature_level_support import HIGHEST_LEVEL, OLDEST_SERVED_LEVEL
from quorate import Client, JobRequest
from quorate.cli import main
from quorate.cli.cluster import commands
from quorate.cli.command_line import build_parser
from quorate.cli.options import UsageError
from quorate.cli.output import print_table
from quorate.cli.processes.worker import load_app
from quorate.testing import free_port, local_node
from quorate.utils import stop_signals
from quorate.utils.stop_signals import listen
from tests.quorate.cli.cli_runner import ROOT, run, start, typed

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.real
async def test_submit_show_and_list(observed: ObservedNode, start_worker: StartWorker) -> None:
    await start_worker()
    ended = await run(
        observed, "submit", "simulate", "--payload", '{"execution_time_ms": 1}', "--wait"
    )
    assert (ended.code, ended.json[0]["status"]) == (0, "completed")
    many = await run(observed, "submit", "simulate", "--count", "3", "--tag", "a", "--tag", "b")
    assert [row["job_id"] for row in many.json] == ["2", "3", "4"]
    assert observed.job(4)["tags"] == ["a", "b"]
    shown = await run(observed, "jobs", "show", "4")
    assert shown.json[0]["name"] == "simulate"
    listed = await run(observed, "jobs", "list", "--limit", "2", "--json")
    assert [row["job_id"] for row in listed.json] == ["4", "3"]


@pytest.mark.real
async def test_exit_codes(observed: ObservedNode, start_worker: StartWorker) -> None:
    await start_worker()
    failing = ("submit", "simulate", "--payload", '{"fail_rate": 1}', "--max-retries", "0")
    runs = await asyncio.gather(
        run(observed, *failing, "--wait"),
        run(observed, "jobs", "show", "99"),
        run(observed, "submit", "simulate", "--payload", "{nonsense"),
        run(observed, "jobs", "frobnicate"),
        run(observed, "submit", "simulate", "--delay", "soon"),
        run(None, "stats", "--nodes", "http://127.0.0.1:1", "--retry-seconds", "0.1"),
        run(observed, "worker", "no_such_module"),
        run(observed, "worker", QUORATE_SLOTS="many"),
        run(observed, "dlq", "purge"),
        run(observed, "jobs"),
        run(observed, "jobs", "list", "--limit", "0"),
        run(observed, "dev", "--http-base", "70000", "--raft-base", str(free_port())),
        run(observed, "jobs", "show", "../cluster"),
    )
    assert [ended.code for ended in runs] == [1, 1, 2, 2, 2, 1, 2, 2, 2, 2, 2, 2, 1]
    for ended in runs[1:]:
        assert "Traceback" not in ended.err
    assert runs[1].err == "quorate: no job has the id 99\n"
    assert (
        runs[6].err == "quorate: cannot import 'no_such_module': No module named 'no_such_module'\n"
    )


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("odd_jobs.py", "odd_jobs:app"),
        ("./odd_jobs.py:work", "odd_jobs:work"),
        ("shop/odd_jobs.py:app", "shop.odd_jobs:app"),
        ("/srv/shop/odd_jobs.py", "odd_jobs:app in its folder"),
        ("odd_jobs:app", "odd_jobs:scheduler"),
    ],
)
def test_an_application_is_named_as_python_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str, meant: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("odd_jobs.py").write_text("import quorate\nscheduler = quorate.Scheduler(name='shop')")
    with pytest.raises(UsageError, match=f": write {meant}$"):
        load_app(written)


@pytest.mark.real
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("x = (", "cannot import 'odd_app': SyntaxError: '(' was never closed"),
        ("\n1 / 0", "cannot import 'odd_app': ZeroDivisionError: division by zero ("),
        ("raise ConnectionRefusedError('db')", "cannot import 'odd_app': ConnectionRefusedError"),
        ("import json\njson.loads('')", "odd_app.py, line 2)"),
        ("import odd_driver", "cannot import 'odd_app': No module named 'odd_driver'"),
        ("raise SystemExit(2)", "the application called sys.exit(2)"),
    ],
)
async def test_an_application_that_fails_to_load_is_explained_and_may_be_restarted(
    tmp_path: Path, text: str, said: str
) -> None:
    (tmp_path / "odd_app.py").write_text(text)
    ended = await run(None, "worker", "odd_app:app", PYTHONPATH=f"{ROOT}:{tmp_path}")
    *trace, message = ended.err.splitlines()
    assert ended.code == 1
    assert said in message
    assert "SystemExit" in text or f'  File "{tmp_path}/odd_app.py"' in "".join(trace[:2])


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (("worker", "--queues", ","), "--queues has an empty name: ','"),
        (("worker", "--queues", "mail, ,sms"), "--queues has an empty name: 'mail, ,sms'"),
        (("worker", "--command-queues", ""), "--command-queues has an empty name: ''"),
        (("dev", "--queues", "mail,"), "--queues has an empty name: 'mail,'"),
        (("submit", "caf\udce9"), r"the argument 'caf\udce9' is not UTF-8"),
        (("jobs", "show", "1", "--nodes", "\udcff"), r"the argument '\udcff' is not UTF-8"),
    ],
)
def test_an_invalid_argument_is_explained(
    capsys: pytest.CaptureFixture[str], argv: tuple[str, ...], said: str
) -> None:
    assert main(argv) == 2
    assert capsys.readouterr().err == f"quorate: {said}\n"


@pytest.mark.real
async def test_every_flag_has_a_variable(observed: ObservedNode) -> None:
    ended = await run(
        observed,
        "submit",
        "simulate",
        QUORATE_SUBMIT_QUEUE="mail",
        QUORATE_SUBMIT_COUNT="2",
        QUORATE_SUBMIT_TAG="x,y",
    )
    assert ended.code == 0
    assert [(job["queue"], job["tags"]) for job in map(observed.job, (1, 2))] == [
        ("mail", ["x", "y"])
    ] * 2


@pytest.mark.real
async def test_reads_send_their_consistency_level(observed: ObservedNode) -> None:
    await run(observed, "jobs", "list", "--consistency", "linearizable")
    await run(observed, "--consistency", "stale", "stats")
    await run(observed, "workers", "list", QUORATE_CONSISTENCY="leader")
    await run(observed, "submit", "simulate", "--consistency", "stale")  # a write ignores the flag
    assert [(each.path, each.consistency) for each in observed.requests] == [
        ("/v1/jobs", "linearizable"),
        ("/v1/stats", "stale"),
        ("/v1/workers", "leader"),
        ("/v1/jobs/batch", None),
    ]
    for ended in (
        await run(observed, "stats", "--consistency", "perhaps"),
        await run(observed, "stats", QUORATE_CONSISTENCY="perhaps"),
    ):
        assert (ended.code, "linearizable" in ended.err) == (2, True)


@pytest.mark.real
async def test_cluster_views(observed: ObservedNode, start_worker: StartWorker) -> None:
    await start_worker(name="me")
    status, workers, stats, cancelled = await asyncio.gather(
        run(observed, "cluster", "status"),
        run(observed, "workers", "list"),
        run(observed, "stats"),
        run(observed, "schedules", "create", "sweep", "--every", "5m", "--id", "s"),
    )
    assert status.json[0]["term"] == 1
    assert workers.json[0]["name"] == "me"
    assert "jobs_by_status" in stats.json[0]
    assert cancelled.json[0]["every_seconds"] == 300


@pytest.fixture
def at_risk(observed: ObservedNode, monkeypatch: pytest.MonkeyPatch) -> list[HistoryAtRisk]:
    """Gives the node three peers. Checks before a removal pop their results from the list."""
    node, risks = observed.api.node, list[HistoryAtRisk]()
    for number in (1, 2, 3):
        node.log.add_peer(f"n:{number}")

    async def risk_without(member_id: str) -> HistoryAtRisk | None:
        return risks.pop(0) if risks else None

    monkeypatch.setattr(node.parts.holders, "risk_without", risk_without)
    monkeypatch.setattr("cluster.services.nodes.members.HISTORY_WAIT_S", 0.0)
    return risks


def catches_up(observed: ObservedNode, *member_ids: str) -> None:
    """These nodes become voters once a client has seen them as joining."""
    log = observed.api.node.log

    def promote(request: Request) -> None:
        for member_id in member_ids if request.method == "GET" else ():
            if log.standings.get(member_id) == "joining":
                log.add_peer(member_id)

    observed.on_answered = promote


@pytest.mark.usefixtures("at_risk")
async def test_members_come_and_go(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str]
) -> None:
    log, cluster = observed.api.node.log, partial(typed, capsys, observed.urls, "cluster")
    catches_up(observed, "n:4", "n:6")
    added = await cluster("add", "n:4")
    assert (added.code, added.json) == (0, [{"id": "n:4", "standing": "voter"}])
    log.refusals = [MembershipError("already_member", "n:4 is a member")]
    assert (await cluster("add", "n:4")).code == 0
    learner = await cluster("add", "n:5", "--learner")
    assert (learner.code, log.standings["n:5"]) == (0, "learner")
    replaced = await cluster("replace", "n:1", "n:6")
    assert replaced.json == [{"added": "n:6", "removed": "n:1"}]
    log.refusals = [MembershipError("already_member", "n:6 is a member")]
    repeated = await cluster("replace", "n:1", "n:6")  # as after a Ctrl-C, or with a typo
    assert (repeated.code, repeated.json[0]["was_member"]) == (0, False)
    assert "n:1 is not a member" in repeated.err
    removed = await cluster("remove", "n:2")
    assert (removed.code, set(log.standings)) == (0, {"n:3", "n:4", "n:5", "n:6"})
    gone = await cluster("remove", "n:2")
    assert (gone.code, "n:2 is not a member" in gone.err) == (1, True)
    listed = {row["id"]: row["standing"] for row in (await cluster("members")).json}
    assert listed == {observed.api.node.raft.node_id: "voter", **log.standings}
    stuck = await cluster("replace", "n:3", "n:7", "--timeout", "0.2")
    assert (stuck.code, "--join" in stuck.err, "n:3" in log.standings) == (1, True, True)
    assert (await cluster("add", "n:8", "--timeout", "soon")).code == 2


async def test_a_member_stays_until_the_others_have_its_finished_jobs(
    observed: ObservedNode, at_risk: list[HistoryAtRisk], capsys: pytest.CaptureFixture[str]
) -> None:
    log, cluster = observed.api.node.log, partial(typed, capsys, observed.urls, "cluster")
    observed.on_answered = lambda _: log.add_peer("n:4")  # It votes at once, within any timeout.
    at_risk += [HistoryAtRisk([(1, last)], answers=True) for last in (200, 200, 150, 50)]
    removed = await cluster("remove", "n:1")
    assert (removed.code, at_risk) == (0, [])
    waiting, *progress = removed.err.splitlines()
    assert waiting.startswith("quorate: waiting: only n:1 has the jobs")
    assert progress == [
        "quorate: the other nodes have fetched 25 % of the history",
        "quorate: the other nodes have fetched 75 % of the history",
    ]
    at_risk += [HistoryAtRisk([(1, 200)], answers=True)] * 1_000
    slow = await cluster("replace", "n:2", "n:4", "--timeout", "0.2")
    assert (slow.code, "only n:2 has" in slow.err, "n:2" in log.standings) == (1, True, True)
    at_risk[:] = [HistoryAtRisk([(1, 200)], answers=False)] * 2
    lost = await cluster("remove", "n:2")
    assert (lost.code, lost.err.count("\n"), "n:2" in log.standings) == (1, 1, True)
    assert lost.err.startswith("quorate: n:2 does not answer")
    forced = await cluster("replace", "n:2", "n:4", "--force")
    assert (forced.code, "n:2" in log.standings) == (0, False)
    assert forced.err.startswith("quorate: the node was removed by force: n:2 does not answer")


async def test_the_feature_level_is_raised(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str]
) -> None:
    raise_level = partial(typed, capsys, observed.urls, "cluster", "upgrade")
    observed.api.node.set_level(OLDEST_SERVED_LEVEL)
    trial = await raise_level("--to", str(HIGHEST_LEVEL), "--dry-run")
    assert trial.json == [{"before": OLDEST_SERVED_LEVEL, "level": HIGHEST_LEVEL, "dry_run": True}]
    raised = await raise_level()
    assert raised.json == [
        {"before": OLDEST_SERVED_LEVEL, "level": HIGHEST_LEVEL, "dry_run": False}
    ]
    refused = await raise_level("--to", "99")
    assert (refused.code, "supports only feature levels up to" in refused.err) == (1, True)


@pytest.mark.parametrize(
    ("answer", "sentence"),
    [
        ({"before": 3, "level": 3, "dry_run": False}, "at feature level 3 already"),
        (
            {"before": 2, "level": 3, "dry_run": True},
            "can be raised from feature level 2 to 3",
        ),
        (
            {"before": 2, "level": 3, "dry_run": False},
            "raised from feature level 2 to 3",
        ),
    ],
)
def test_the_summary_of_an_upgrade(answer: dict[str, Any], sentence: str) -> None:
    assert sentence in commands._upgrade_summary(answer)


def test_tables_are_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(("id", "name"), [["1", "a"], ["200", "bb"]])
    assert capsys.readouterr().out == "ID   NAME\n1    a\n200  bb\n"


def test_a_worker_explains_a_missing_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("nameless.py").write_text("import quorate\napp = quorate.Scheduler()")
    with pytest.raises(UsageError, match=r'Scheduler\(name="shop"\).*docs/run/upgrade\.md'):
        load_app("nameless:app")
    assert 'nameless.py", line 2' in capsys.readouterr().err


def app_file(folder: Path, body: str) -> None:
    (folder / "jobs_app.py").write_text(
        "import asyncio\nfrom pathlib import Path\nfrom quorate import Context, Scheduler\n"
        "app = Scheduler(name='shop')\n" + body
    )


@pytest.mark.counts_work
@pytest.mark.real
async def test_sigterm_finishes_hands_back_and_exits_zero(
    observed: ObservedNode, tmp_path: Path
) -> None:
    app_file(
        tmp_path,
        "@app.task()\nasync def quick(ctx: Context) -> str:\n"
        f"    open('{tmp_path}/begun', 'w').close()\n"
        "    while not ctx.shutdown_requested:\n        await asyncio.sleep(0.01)\n"
        "    return 'finished'\n"
        "@app.task()\nasync def endless() -> None:\n    await asyncio.Event().wait()\n",
    )
    quick, endless = await observed.add("quick"), await observed.add("endless")
    command = await observed.add("command", {"command": f"echo $$ > {tmp_path}/pid; sleep 100"})
    process = await start(
        observed,
        "worker",
        "--command",
        "jobs_app:app",
        "--grace-seconds",
        "0.3",
        PYTHONPATH=f"{ROOT}:{tmp_path}",
    )
    await observed.until((tmp_path / "begun").exists)
    await observed.until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
    process.send_signal(signal.SIGTERM)
    _, err = await process.communicate()
    assert process.returncode == 0, err.decode()
    assert observed.job(quick)["output"] == "finished"
    assert (observed.job(endless)["status"], observed.releases(endless)) == ("pending", 1)
    assert (observed.job(command)["status"], observed.job(command)["failures"]) == ("pending", 0)
    assert observed.workers == []
    group = int((tmp_path / "pid").read_text())
    stat = Path(f"/proc/{group}/stat")
    assert not stat.exists() or stat.read_text().rpartition(")")[2].split()[0] == "Z"


@pytest.mark.real
async def test_signals_in_quick_succession_count_as_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """`timeout`, dumb-init and uv send several signals at once, which must not abort any job."""
    heard: asyncio.Queue[str] = asyncio.Queue()
    undo = listen(lambda: heard.put_nowait("first"), lambda: heard.put_nowait("next"))
    try:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.raise_signal(number)
            assert await heard.get() == "first"
        monkeypatch.setattr(stop_signals, "SAME_SECONDS", 0.0)
        signal.raise_signal(signal.SIGTERM)
        assert await heard.get() == "next"
    finally:
        undo()


@pytest.mark.real
async def test_a_third_signal_aborts_at_once(observed: ObservedNode, tmp_path: Path) -> None:
    app_file(
        tmp_path,
        "@app.task()\ndef stuck() -> None:\n    import os, time\n"
        "    os.write(1, b'begun')\n    time.sleep(100)\n",
    )
    await observed.add("stuck")
    process = await start(observed, "worker", "jobs_app:app", PYTHONPATH=f"{ROOT}:{tmp_path}")
    await process.stdout.readuntil(b"begun")  # A job that is only assigned would be handed back.
    (link,) = observed.streams
    process.send_signal(signal.SIGINT)
    await observed.until(lambda: ["drain"] in link.frames)
    await asyncio.sleep(stop_signals.SAME_SECONDS)  # an earlier signal would count as a duplicate
    process.send_signal(signal.SIGINT)
    await process.stderr.readuntil(b"interrupts the running jobs")
    await asyncio.sleep(stop_signals.SAME_SECONDS)
    process.send_signal(signal.SIGINT)
    _, err = await process.communicate()
    assert process.returncode == 130
    assert b"aborted" in err


@pytest.mark.real
async def test_dev_names_the_port_that_is_taken(observed: ObservedNode) -> None:
    taken = observed.urls[0].rpartition(":")[2]
    ended = await run(None, "dev", "--http-base", taken, "--raft-base", str(free_port()))
    assert ended.code == 2
    assert f"port {taken} is not free" in ended.err


@pytest.mark.in_ci
@pytest.mark.real
@pytest.mark.parametrize("by_variable", [False, True])
async def test_the_worker_points_the_application_at_its_own_nodes(
    observed: ObservedNode, tmp_path: Path, by_variable: bool
) -> None:
    """The app names other nodes; schedules and jobs submitted by jobs must not go there."""
    app_file(
        tmp_path,
        "app.use_nodes('http://127.0.0.1:1')\n"
        "@app.every(60, id='often')\n@app.task()\nasync def parent() -> None:\n"
        "    await app.submit('simulate', queue='children')\n",
    )
    parent = await observed.add("parent")
    schedules = observed.leader.raft.state.tables.schedules
    flag = () if by_variable else ("--nodes", ",".join(observed.urls))
    process = await start(
        observed if by_variable else None,
        *("worker", "jobs_app:app", *flag),
        PYTHONPATH=f"{ROOT}:{tmp_path}",
    )
    await observed.until(lambda: observed.status(parent) == "completed" and schedules)
    process.terminate()
    await process.communicate()
    assert [job["name"] for job in map(observed.job, (1, 2))] == ["parent", "simulate"]
    assert list(schedules) == ["often"]


async def test_jobs_are_cancelled_and_retried_by_filter(capsys: pytest.CaptureFixture[str]) -> None:
    async def cli(*argv: str) -> tuple[int, Any]:
        code = await asyncio.to_thread(main, [*argv, "--json", "--nodes", url])
        out = capsys.readouterr().out
        return code, json.loads(out)["count"] if out else None

    async with local_node() as url, Client(url) as client:
        flood = [JobRequest(name="t", queue="flood", tags=[str(n % 2)]) for n in range(30)]
        await client.submit_many([*flood, JobRequest(name="t", queue="other")])
        assert await cli("jobs", "cancel", "--queue", "flood", "--tag", "1") == (0, 15)
        assert await cli("jobs", "cancel", "--queue", "flood") == (0, 15)
        assert await cli("jobs", "retry", "--queue", "flood") == (0, 0)
        assert (await cli("jobs", "cancel"))[0] == 2
        assert (await cli("jobs", "cancel", "1", "--queue", "flood"))[0] == 2
        assert (await client.stats())["jobs_by_status"]["pending"] == 1


@pytest.mark.parametrize("command", ["backup list x", "tls show x", "worker"])
def test_common_options_are_accepted_everywhere_and_shown_where_they_matter(command, capsys):
    """Scripts and service files give them to every command."""
    parser = build_parser()
    words = command.split()
    assert parser.parse_args([*words, "--json", "--retry-seconds", "5"]).retry_seconds == 5
    with pytest.raises(SystemExit):
        parser.parse_args([*words, "--help"])
    assert "--retry-seconds" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("variable", "argv", "is_json"),
    [
        ("", "jobs list", True),
        ("0", "jobs list", False),
        ("off", "jobs list", False),
        ("", "jobs list --no-json", False),
        ("1", "--no-json jobs list", False),
        ("0", "jobs list --json", True),
        ("", "--json jobs list --no-json", False),
    ],
)
async def test_a_pipe_can_get_a_table(
    observed: ObservedNode,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    argv: str,
    is_json: bool,
) -> None:
    await typed(capsys, observed.urls, "submit", "simulate")
    monkeypatch.setenv("QUORATE_JSON", variable)
    listed = await typed(capsys, observed.urls, *argv.split())
    assert listed.code == 0 and "simulate" in listed.out
    assert listed.out.startswith("{") == is_json
