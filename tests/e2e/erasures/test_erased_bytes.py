"""Marks every kind of value for two people, erases one while a node is down, and searches the bytes
of three nodes and a standby."""

import asyncio
import importlib
import json
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from chaos.byte_search import kinds_of, mark, marks_in, traces_of
from chaos.live.processes import LocalCluster, NodeChild, loopback_places
from chaos.live.programs import personal_tasks as tasks
from quorate import Client
from quorate.errors import JobFailed

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

SPILLING_NODE = Path(tasks.__file__).with_name("spilling_node.py")
ON_NODES = {
    *("payload", "result", "log", "metadata", "description", "tag", "key", "cancelled"),
    *("deadpayload", "attempt", "error", "checkpoint", "purged", "cachedargument", "cached"),
    *("step", "childpayload", "childresult", "state", "message", "reply", "unread", "event"),
    *("question", "answer", "flowinput", "item", "itemresult", "flowresult"),
}
IN_STORE = {"largepayload", "largeresult"}
STAYING = {"key", "event"}  # The page on personal data names these.
IN_TOTALS = {"tag"}  # It stays too, if the history has counted the job before the erasure.
LISTS = ("jobs", "dlq", "dlq/groups", "workflows", "audit", "undo", "erasures", "questions")
DETAILS = ("", "/logs", "/steps", "/timeline", "/messages", "/state/state")


async def work_for(who: str, client: Client, cluster: LocalCluster) -> list[str]:
    """Runs a person's work to its end, and returns the paths at which the API shows it."""
    metadata = {"user": mark(who, "metadata")}

    async def submit(task: Any, *arguments: str, **options: Any) -> Any:
        return await task.submit(who, *arguments, metadata=metadata, **options)

    function = await submit(tasks.durable)
    jobs = [
        function,
        await submit(
            tasks.plain,
            mark(who, "payload"),
            description=mark(who, "description"),
            tags=[mark(who, "tag")],
            key=mark(who, "key"),
        ),
        await submit(tasks.cached, mark(who, "cachedargument")),
        await submit(tasks.large, mark(who, "largepayload").ljust(tasks.LARGE_BYTES)),
        await submit(tasks.failing, mark(who, "deadpayload")),
        purged := await submit(tasks.failing, mark(who, "purged")),
    ]
    await client.messages.send(function.id, mark(who, "message"), expects_reply=True)
    await client.messages.send(function.id, mark(who, "unread"))
    await client.events.send(f"signup-{who}", mark(who, "event"))

    async def open_questions() -> list[dict[str, Any]]:
        return (await cluster.get("/v1/questions"))["items"]

    await cluster.until(open_questions, "the question")
    (question,) = await open_questions()
    await client.questions.answer(question["id"], mark(who, "answer"))
    for job in jobs:
        with suppress(JobFailed):
            await job.result()
    steps = tasks.flow.definition({"who": who, "text": mark(who, "flowinput")})
    steps[0]["metadata"] = metadata
    run = await client.workflows.submit(tasks.flow.name, steps)

    async def has_completed() -> bool:
        return (await client.workflows.get(run.id)).status == "completed"

    await cluster.until(has_completed, "the workflow", 30)
    jobs.append(await submit(tasks.plain, mark(who, "cancelled"), queue="unserved"))
    await succeed(cluster, "jobs", "cancel", "--queue", "unserved")  # with undo data
    await succeed(cluster, "dlq", "purge", purged.id)
    return [f"workflows/{run.id}", *(f"jobs/{job.id}{part}" for job in jobs for part in DETAILS)]


async def command(cluster: LocalCluster, *words: str) -> tuple[int | None, str]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", *words, "--nodes", cluster.urls),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return process.returncode, output.decode()


async def succeed(cluster: LocalCluster, *words: str) -> None:
    code, output = await command(cluster, *words)
    assert code == 0, output


async def answers(cluster: LocalCluster, paths: list[str]) -> list[Any]:
    found = []
    for node in cluster.nodes:
        for path in paths:
            url = f"/v1/{path}?consistency=linearizable"
            status, body = await cluster.request("GET", url, node)
            if status == 422:  # Only the leader answers this route.
                status, body = await cluster.request("GET", f"/v1/{path}", node)
            found.append(body if status == 200 else status)
    return found


def kinds_in(who: str, folder: Path, pid: int = 0) -> set[str]:
    return set().union(*traces_of(who, folder, pid).values())


async def test_an_erased_person_is_in_no_folder_answer_or_new_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = tmp_path / "store"
    monkeypatch.setenv("QUORATE_LARGE_OUTPUTS", f"file://{store}")
    async with (
        LocalCluster(tmp_path, flags=["--region", "eu"], program=SPILLING_NODE) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        monkeypatch.setenv("QUORATE_NODES", cluster.urls)
        importlib.reload(tasks)  # A scheduler reads the environment when it is created.
        peers = [node.node_id for node in cluster.nodes]
        standby = NodeChild(4, *loopback_places(1), peers, tmp_path, ["--region=us", "--join"], {})
        cluster.nodes.append(standby)
        await standby.start()
        await client.members.add(standby.node_id, learner=True)
        await cluster.worker("w1", f"{tasks.__name__}:app")
        await cluster.ready()
        async with tasks.app.client:
            paths = {who: await work_for(who, client, cluster) for who in ("ann", "bob")}
        everything = [*LISTS, *paths["ann"]]
        shown = kinds_of("ann", marks_in(json.dumps(await answers(cluster, everything)).encode()))
        assert shown >= {"payload", "result", "log", "error", "step", "flowresult"}
        bobs_work = await answers(cluster, paths["bob"])
        for node in cluster.nodes:
            assert kinds_in("ann", node.data, node.pid) == ON_NODES
        assert kinds_in("ann", store) == IN_STORE
        await client.backups.save(tmp_path / "old.tar", history=True)
        old_backup = marks_in((tmp_path / "old.tar").read_bytes())
        assert kinds_of("ann", old_backup) >= shown

        down = await cluster.leader()
        await down.kill()
        person = {"user": mark("ann", "metadata")}
        await cluster.leader()
        answer = await client.jobs.erase(metadata=person)
        assert answer.complete, answer.left

        async def others_are_clean() -> bool:
            members = (await client.members.scrub_status()).members
            return sum(each.activity == "clean" for each in members) == 3

        cluster.poll_s = 0.5
        await cluster.until(others_are_clean, "the scrubs", 90)
        code, output = await command(cluster, "cluster", "scrub", "--wait", "--timeout", "0")
        assert code and f"{down.node_id}: not answering" in output, output
        await down.start()
        await succeed(cluster, "cluster", "scrub", "--wait", "--timeout", "80")

        for node in cluster.nodes:
            traces = traces_of("ann", node.data, node.pid)
            assert set().union(*traces.values()) - IN_TOTALS == STAYING, traces
        assert kinds_in("ann", store) == set()
        assert kinds_in("bob", store) == IN_STORE
        texts = json.dumps(await answers(cluster, everything))
        assert kinds_of("ann", marks_in(texts.encode())) == set()
        assert await answers(cluster, paths["bob"]) == bobs_work
        await client.backups.save(tmp_path / "new.tar", history=True)
        await client.backups.save_log(tmp_path / "log.tar")
        for name in ("new.tar", "log.tar"):
            assert kinds_of("ann", marks_in((tmp_path / name).read_bytes())) - IN_TOTALS == STAYING
        new_backup = marks_in((tmp_path / "new.tar").read_bytes())
        assert kinds_of("bob", new_backup) == kinds_of("bob", old_backup)
