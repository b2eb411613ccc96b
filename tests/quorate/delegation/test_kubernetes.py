"""Tests that jobs on Kubernetes survive failures of pods, of the API and of watching workers."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml

import quorate
from chaos.live.delegated.kubernetes import FakeKubernetes
from quorate.contrib.engines import base
from quorate.contrib.engines.kubernetes import engine as engines
from quorate.contrib.engines.kubernetes.credentials import Access, find_api_credentials
from quorate.contrib.engines.kubernetes.engine import (
    KubernetesApi,
    KubernetesEngine,
    list_kubernetes_jobs,
)
from quorate.contrib.engines.kubernetes.task_payload import KubernetesPayload, build_job_manifest
from quorate.contrib.engines.program_output_parser import GAP_NOTICE
from quorate.errors import RetryLater
from quorate.testing import ContextStub

HEAD = "import time, quorate; job = quorate.attach()\n"
ROOT = Path(quorate.__file__).parents[1]
ROLE = next(
    each
    for each in yaml.safe_load_all((ROOT / "config/kubernetes/jobs.yaml").read_text())
    if each["kind"] == "Role"
)
RIGHTS = {(r, verb) for rule in ROLE["rules"] for r in rule["resources"] for verb in rule["verbs"]}
# Prints a line for each byte that is added to the file in its payload, and ends after 40 lines.
FOLLOWS = HEAD + (
    "told = 0\n"
    "while told < 40:\n"
    "    now = len(open(job.payload).read())\n"
    "    for n in range(told, now): print('line', n)\n"
    "    told = now\n"
    "    time.sleep(0.01)\n"
    "job.result(told)"
)


class Rig:
    def __init__(self, server: FakeKubernetes) -> None:
        self.server = server
        access = Access(server.url, "jobs", lambda: self.token, None)
        self.api = KubernetesApi(access)
        self.token = server.token

    async def run(self, stub: ContextStub, code: str = "pass", *, given: Any = None, **asked: Any):
        told = {"image": "python:3.13", "entrypoint": ["python", "-c", code], **asked}
        payload = msgspec.convert(told, KubernetesPayload)
        engine = KubernetesEngine(self.api, payload, lambda text: stub.progress(message=text))
        return await base.run_on_engine(stub, engine, given, grace_seconds=payload.stop_seconds)

    async def until(self, is_so: Callable[[], Any]) -> None:
        while not is_so():  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    @property
    def job(self) -> str:
        (name,) = self.server.jobs
        return name


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.INTERVAL_SECONDS", 1e-6)
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.FIRST_SECONDS", 0)
    monkeypatch.setattr(base, "PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(engines, "TAIL_SECONDS", 0.01)
    monkeypatch.setattr(engines, "STOP_SECONDS", 0.01)
    monkeypatch.setattr(engines, "MADE_SECONDS", 0.01)
    async with FakeKubernetes().serving() as server:
        rig = Rig(server)
        yield rig
        await base.wait_removed()
        assert server.asked <= RIGHTS
        await rig.api.close()


@pytest.mark.real
async def test_a_pod_runs_the_job_and_reports_its_result(rig: Rig) -> None:
    stub = ContextStub("17")
    code = HEAD + "print('$(HOME)', job.id); job.progress(0.5); job.result(job.payload['n'] * 2)"
    assert await rig.run(stub, code, given={"n": 21, "text": "$(HOME)"}) == 42
    assert stub.lines == ["$(HOME) 17"]
    assert (0.5, None) in stub.reports
    await rig.until(lambda: not rig.server.jobs and not rig.server.pods)


@pytest.mark.counts_work
@pytest.mark.real
async def test_later_attempts_follow_the_same_pod(rig: Rig, tmp_path: Path) -> None:
    """Five workers die, while the API compacts its history, fails requests and rotates tokens."""
    stub, told, path = ContextStub(), list[str](), tmp_path / "steps"
    path.write_text("")
    for number in range(1, 6):
        task = asyncio.create_task(rig.run(stub, FOLLOWS, given=str(path)))
        with path.open("a") as file:
            file.write("." * 7)
        await rig.until(lambda: len("\n".join(stub.lines).split("line")) == 8)  # noqa: B023
        task.cancel()
        await asyncio.wait((task,))
        told += "\n".join(stub.lines).splitlines()
        rig.server.compact()
        rig.server.faults = [(429, {"Retry-After": "0.01"}), (500, {}), (503, {})]
        rig.server.token = rig.token = f"token {number}"
        stub = ContextStub(attempt=number + 1, after=stub)
    with path.open("a") as file:
        file.write("." * 5)
    assert await rig.run(stub, FOLLOWS, given=str(path)) == 40
    told += "\n".join(stub.lines).splitlines()
    assert told == [f"line {n}" for n in range(40)]
    assert [*rig.server.created.values()] == [1]


@pytest.mark.real
async def test_a_cancelled_job_ends_its_pod(rig: Rig, tmp_path: Path) -> None:
    stub, path = ContextStub(), tmp_path / "ended"
    code = (
        "import signal, sys, time\n"
        f"signal.signal(15, lambda *_: (open({str(path)!r}, 'w').close(), sys.exit(1)))\n"
        "print('ready'); time.sleep(60)"
    )
    task = asyncio.create_task(rig.run(stub, code))
    await rig.until(lambda: stub.lines)
    stub.request_stop("cancelled")
    task.cancel()
    await asyncio.wait((task,))
    assert path.exists()
    assert not rig.server.jobs


@pytest.mark.real
@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ({"image": "missing/it"}, "The pod cannot start: ErrImagePull: .*not found"),
        (
            {"cpu": 99, "start_seconds": 0.2},
            "within 0.2 s. The pod cannot be scheduled: .*Insufficient",
        ),
        ({"node_selector": {"disk": "slow"}, "start_seconds": 0.2}, "didn't match Pod's node"),
        ({"entrypoint": ["python", "-c", "print('why'); exit(3)"]}, "exit code 3: why"),
        (
            {"manifest": {"spec": {"template": {"spec": {"restartPolicy": "Always"}}}}},
            "rejected the Job",
        ),
    ],
)
async def test_the_error_explains_why_a_pod_failed(
    rig: Rig, asked: dict[str, Any], said: str
) -> None:
    stub = ContextStub()
    with pytest.raises(Exception, match=said):
        await rig.run(stub, **asked)
    if "start_seconds" in asked:
        (_, waits_for) = stub.reports[-1]
        assert str(waits_for).startswith("The pod cannot be scheduled: 0/1 nodes")


@pytest.mark.real
async def test_a_silent_connection_is_reopened(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.contrib.engines.shared_http_client.SILENT_SECONDS", 0.05)
    code = "import time; print('one'); time.sleep(0.3); print('two')"
    assert (await rig.run(ContextStub(), code))["stdout"] == "one\ntwo\n"


@pytest.mark.real
async def test_more_memory_than_allowed_and_evictions_are_failures(rig: Rig) -> None:
    for harm, said in (
        ("out_of_memory", "more memory than 1GB"),
        ("evict", "evicted: The node was low on resource: memory"),
    ):
        stub = ContextStub()
        code = "import time; print('ready'); time.sleep(60)"
        task = asyncio.create_task(rig.run(stub, code, memory="1GB"))
        await rig.until(lambda: stub.lines)  # noqa: B023
        getattr(rig.server.pod_of(rig.job), harm)()
        with pytest.raises(base.WorkFailed, match=said):
            await task
        await rig.until(lambda: not rig.server.jobs)


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_lost_node_costs_no_retry(rig: Rig) -> None:
    stub = ContextStub()
    code = "import time; print('ready'); time.sleep(60)"
    task = asyncio.create_task(rig.run(stub, code))
    await rig.until(lambda: stub.lines)
    await rig.server.lose_node(rig.job)
    with pytest.raises(RetryLater, match="start again in a new pod"):
        await task
    stub = ContextStub(attempt=2, after=stub)
    assert (await rig.run(stub, "print('again')"))["stdout"] == "again\n"
    assert [*rig.server.created.values()] == [2]


@pytest.mark.real
async def test_a_job_without_retries_fails_with_its_node_and_can_be_retried(rig: Rig) -> None:
    stub = ContextStub(max_retries=0)
    task = asyncio.create_task(rig.run(stub, "import time; print('ready'); time.sleep(60)"))
    await rig.until(lambda: stub.lines)
    await rig.server.lose_node(rig.job)
    with pytest.raises(base.WorkFailed, match="must not run twice"):
        await task
    stub = ContextStub(attempt=2, failures=1, max_retries=0, after=stub)
    assert (await rig.run(stub, "print('again')"))["stdout"] == "again\n"


@pytest.mark.real
async def test_a_job_that_keeps_losing_its_pod_uses_a_retry(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "DEFERRALS_MAX", 1)
    stub = ContextStub()
    for error in (RetryLater, base.WorkFailed):
        task = asyncio.create_task(rig.run(stub, "import time; print(1); time.sleep(60)"))
        await rig.until(lambda stub=stub: stub.lines)
        await rig.server.lose_node(rig.job)
        with pytest.raises(error):
            await task
        stub = ContextStub(attempt=2, after=stub)


@pytest.mark.real
async def test_names_of_all_lists_the_running_job(rig: Rig) -> None:
    stub = ContextStub()
    task = asyncio.create_task(rig.run(stub, "import time; print(1); time.sleep(60)"))
    await rig.until(lambda: stub.lines)
    assert await list_kubernetes_jobs(rig.api) == [rig.job]
    task.cancel()
    await asyncio.wait((task,))


def test_a_manifest_adds_what_there_is_no_field_for() -> None:
    mounts = [{"name": "data", "mountPath": "/data"}]
    pod = {"containers": [{"name": "main", "volumeMounts": mounts}], "hostNetwork": True}
    asked = msgspec.convert(
        {
            "image": "a",
            "command": "echo",
            "cpu": 0.5,
            "memory": "1GB",
            "gpus": 1,
            "manifest": {"spec": {"template": {"spec": pod}}, "metadata": {"name": "mine"}},
        },
        KubernetesPayload,
    )
    made = build_job_manifest(asked, "ours", {"QUORATE_JOB_ID": "1"})
    (container,) = made["spec"]["template"]["spec"]["containers"]
    assert made["metadata"]["name"] == "ours"
    assert made["spec"]["template"]["spec"]["hostNetwork"]
    assert (container["volumeMounts"], container["args"]) == (mounts, ["echo"])
    assert container["resources"] == {
        "requests": {"cpu": "500m", "memory": 10**9},
        "limits": {"memory": 10**9, "nvidia.com/gpu": 1},
    }
    with pytest.raises(msgspec.ValidationError, match=r"spec\.backoffLimit"):
        msgspec.convert(
            {"image": "a", "manifest": {"spec": {"backoffLimit": 3}}}, KubernetesPayload
        )


@pytest.mark.real
def test_the_api_is_found_as_kubectl_finds_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plugin = {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": "sh",
        "args": ["-c", 'echo "{\\"status\\": {\\"token\\": \\"$WHO\\"}}"'],
        "env": [{"name": "WHO", "value": "ann"}],
    }
    config = {
        "current-context": "b",
        "contexts": [{"name": "b", "context": {"cluster": "c", "user": "u", "namespace": "n"}}],
        "clusters": [{"name": "c", "cluster": {"server": "http://127.0.0.1:1/"}}],
        "users": [{"name": "u", "user": {"exec": plugin}}],
    }
    path = tmp_path / "config"
    path.write_bytes(msgspec.json.encode(config))
    monkeypatch.setenv("KUBECONFIG", str(path))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    access = find_api_credentials()
    assert (access.url, access.namespace, access.token()) == ("http://127.0.0.1:1", "n", "ann")
    path.write_text('{"contexts": []}')
    with pytest.raises(quorate.QuorateError, match="has no current context"):
        find_api_credentials()


DOLLARS = "pa$$word $$$ $(QUORATE_JOB_ID) $$(HOME) ${A} $"
WAITS = HEAD + (
    "import os, signal, sys\n"
    "signal.signal(signal.SIGTERM, lambda *_: (job.result('interrupted'), sys.exit(0)))\n"
    "for n in range(50): print('old', n, 'x' * job.payload['width'])\n"
    "while not os.path.exists(job.payload['go']): time.sleep(0.01)\n"
    "print('new'); job.result(7)"
)


async def waiting(rig: Rig, stub: ContextStub, go: Path, width: int = 1) -> asyncio.Task[Any]:
    """An attempt whose program has written 50 lines and now waits for the file `go`."""
    task = asyncio.create_task(rig.run(stub, WAITS, given={"go": str(go), "width": width}))
    await rig.until(lambda: "old 49" in "".join(stub.lines) or task.done())
    return task


@pytest.mark.real
async def test_dollar_signs_arrive_unchanged(rig: Rig) -> None:
    code = HEAD + (
        f"import os, sys; job.result([job.payload, os.environ['A'], sys.argv[1], {DOLLARS!r}])"
    )
    output = await rig.run(
        ContextStub(), code, given=DOLLARS, env={"A": DOLLARS}, command=[DOLLARS]
    )
    assert output == [DOLLARS] * 4


@pytest.mark.real
async def test_a_log_that_is_unavailable_for_a_while_is_requested_again(rig: Rig) -> None:
    rig.server.log_faults = [(500, "no route to the node")] * 5
    task = asyncio.create_task(rig.run(ContextStub(), HEAD + "job.result(7)"))
    await rig.until(lambda: rig.server.pods)
    pod = rig.server.pod_of(rig.job)
    while not pod.is_over:
        rig.server.log_faults[:] = [(500, "no route to the node")] * 5
        await asyncio.sleep(0.005)
    assert await task == 7


@pytest.mark.real
@pytest.mark.parametrize(
    "fault", [(500, "no route"), (403, "forbidden"), (200, "unable to retrieve container logs")]
)
async def test_a_log_that_stays_unreadable_fails_the_job(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, fault: tuple[int, str]
) -> None:
    monkeypatch.setattr(base, "UNAVAILABLE_SECONDS", 0.02)
    rig.server.log_faults = [fault] * 100_000
    with pytest.raises(base.WorkFailed, match=f"its log cannot be read.*{fault[1]}"):
        await rig.run(ContextStub(), HEAD + "job.result(7)")


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("width", [1, 1000])  # Long lines move the saved position forward.
async def test_no_line_is_skipped_after_the_log_was_rotated(
    rig: Rig, tmp_path: Path, width: int
) -> None:
    stub = ContextStub()
    task = await waiting(rig, stub, tmp_path / "go", width)
    task.cancel()
    await asyncio.wait((task,))
    rig.server.pod_of(rig.job).rotated = 50
    (tmp_path / "go").touch()
    stub = ContextStub(attempt=2, after=stub)
    assert await rig.run(stub) == 7
    assert "\n".join(stub.lines).splitlines() == [GAP_NOTICE, "new"]


@pytest.mark.real
@pytest.mark.parametrize(
    ("lost", "text"),
    [("pod", "pod was deleted before"), (52, "result is missing"), (53, "has discarded it")],
)
async def test_a_result_that_was_lost_while_no_worker_watched_fails_the_job(
    rig: Rig, tmp_path: Path, lost: Any, text: str
) -> None:
    stub = ContextStub()
    task = await waiting(rig, stub, tmp_path / "go")
    task.cancel()
    await asyncio.wait((task,))
    (tmp_path / "go").touch()
    pod = rig.server.pod_of(rig.job)
    await rig.until(lambda: pod.is_over)
    if lost == "pod":
        rig.server.pods.clear()
    else:
        pod.rotated = lost
    with pytest.raises(base.WorkFailed, match=text):
        await rig.run(ContextStub(attempt=2, after=stub))


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_suspended_job_keeps_its_place_for_longer_than_start_seconds(rig: Rig) -> None:
    rig.server.suspends_new_jobs = True
    stub = ContextStub()
    task = asyncio.create_task(rig.run(stub, start_seconds=1e-6))
    await rig.until(lambda: stub.reports or task.done())
    assert not (await asyncio.wait((task,), timeout=0.1))[0]
    assert stub.reports == [(None, engines.SUSPENDED)]
    task.cancel()
    await asyncio.wait((task,))
    task = asyncio.create_task(rig.run(ContextStub(attempt=2, after=stub)))
    rig.server.resume(rig.job)
    assert (await task)["exit_code"] == 0
    assert [*rig.server.created.values()] == [1]


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_job_that_is_suspended_while_it_runs_gets_the_result_of_its_next_pod(
    rig: Rig, tmp_path: Path
) -> None:
    stub = ContextStub()
    task = await waiting(rig, stub, tmp_path / "go")
    await rig.server.suspend(rig.job)
    await rig.until(lambda: (None, engines.SUSPENDED) in stub.reports or task.done())
    (tmp_path / "go").touch()
    rig.server.resume(rig.job)
    assert await task == 7
    assert "\n".join(stub.lines).splitlines()[50:52] == [base.restart_notice("").text, "old 0 x"]
    assert [*rig.server.created.values()] == [1]


@pytest.mark.real
async def test_a_job_that_exceeds_its_deadline_is_not_started_again(
    rig: Rig, tmp_path: Path
) -> None:
    task = await waiting(rig, ContextStub(), tmp_path / "go")
    await rig.server.exceed_deadline(rig.job)
    with pytest.raises(base.WorkFailed, match="activeDeadlineSeconds"):
        await task


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_running_job_is_adopted_although_it_has_used_up_the_quota(
    rig: Rig, tmp_path: Path
) -> None:
    stub = ContextStub()
    task = await waiting(rig, stub, tmp_path / "go")
    task.cancel()
    await asyncio.wait((task,))
    (tmp_path / "go").touch()
    rig.server.faults = [(403, {})]
    assert await rig.run(ContextStub(attempt=2, after=stub)) == 7


async def test_a_refused_watch_is_followed_by_a_pause(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def record(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(0)

    rig.server.faults = [(429, {"Retry-After": "7"})]
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", record)
        assert [event async for event in rig.api.watch(rig.api.pods, {})] == []
    assert sum(pauses) >= 7


def test_a_finished_job_is_kept_until_its_log_can_be_read() -> None:
    asked = KubernetesPayload("a", manifest={"spec": {"ttlSecondsAfterFinished": 0}})
    assert build_job_manifest(asked, "ours", {})["spec"]["ttlSecondsAfterFinished"] == 600
