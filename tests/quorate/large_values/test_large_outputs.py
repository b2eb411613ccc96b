"""Tests that outputs too large for the cluster pass transparently through an external store."""

import asyncio
import gc
import importlib
import json
import logging
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import Mock

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from quorate import (
    Client,
    EndedJob,
    JobFailed,
    PayloadInvalid,
    QuorateError,
    Scheduler,
    Secret,
    Unavailable,
    Worker,
)
from quorate.clients.large_outputs import (
    STORED_BYTES_MAX,
    LargeOutputStore,
    OutputElsewhere,
    OutputMissing,
    OutputRefused,
)
from quorate.clients.payloads import decoder_for
from quorate.clients.resources.workflows import ItemCounts
from quorate.clients.sync import SyncClient
from quorate.system.file_stores.known_hosts import HostKeyRefused
from quorate.testing import local_node
from quorate.worker.large_output_store import POLL_SECONDS, OutputNotStored, StoreCircuitBreaker

pytestmark = pytest.mark.usefixtures("forked")

MIB = 1 << 20


class Flaky(MemoryFileSystem):  # type: ignore[misc]
    """An in-memory store that can be made to fail."""

    protocol = "flaky"
    cachable = False
    failures: ClassVar[list[Exception]] = []

    @classmethod
    def fail(cls, count: int, error: Exception) -> None:
        """Makes the next `count` reads or writes raise `error`."""
        cls.failures[:] = [error] * count

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return "/" + path.removeprefix("flaky://").strip("/")

    def _answer(self) -> None:
        if self.failures:
            raise self.failures.pop()

    def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
        self._answer()
        super().pipe_file(path, value, **options)

    def cat_file(self, path: str, **options: Any) -> Any:
        self._answer()
        return super().cat_file(path, **options)


@pytest.fixture
def flaky() -> Iterator[type[Flaky]]:
    fsspec.register_implementation("flaky", Flaky, clobber=True)
    yield Flaky
    Flaky.failures.clear()
    MemoryFileSystem.store.clear()


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    async with local_node(tmp_path / "data") as url:
        yield url


@pytest.mark.real
@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_step_gets_six_mebibytes_of_the_one_before(
    url: str, tmp_path: Path, protocol: Any
) -> None:
    address = f"file://{tmp_path}/outputs"
    app = Scheduler(url, name="shop", retry_seconds=10, large_outputs=address)
    flow = app.workflow("pages")
    pages = {str(n): '\u00e9"{' * 2_000 for n in range(700)}

    @flow.task()
    async def read() -> dict[str, str]:
        return pages

    @flow.task()
    def length(read: dict[str, str]) -> int:
        assert read == pages
        return len(json.dumps(read))

    @flow.task(after=[length, read])
    async def both(length: int, read: EndedJob) -> list[Any]:
        return [length, read.output]

    async with Worker(app, slots=2, protocol=protocol):
        run = await flow.submit()
        assert await run.result(60) == [len(json.dumps(pages)), pages]
        view = await run.view()
        stored = view.step("both").output
        assert stored["$stored"].startswith(address + "/")
        files = {path.name: path.stat().st_size for path in (tmp_path / "outputs").glob("*.json")}
        assert files[stored["$stored"].rpartition("/")[2]] == stored["bytes"] > 6 * MIB
        assert len(files) == 2
        job_id = view.step("both").job_id
        assert job_id is not None
        handle = app.handle(job_id)
        assert (await handle.result(10))[1] == pages
        async with Client(url) as other:  # This client has no store configured.
            assert await other.handle(job_id).result(10) == stored
            with pytest.raises(OutputElsewhere, match="set QUORATE_LARGE_OUTPUTS"):
                await other.handle(job_id).reading(list).result(10)
        with SyncClient(url, large_outputs=address) as sync:
            found = await asyncio.to_thread(lambda: sync.handle(job_id).result(10))
            assert found[1] == pages
            assert await asyncio.to_thread(sync.large_outputs.load, [stored]) == [found]
    await app.close()


TASKS = """
from quorate import Batch, Scheduler

app = Scheduler(name="shop")
PAGES = ["-" * 1_000] * 3_000

@app.task(kind="process")
def in_process(word: str) -> list[str]:
    return [word, *PAGES]

@app.task()
def in_thread(word: str) -> list[str]:
    return [word, *PAGES]

@app.task(batch=Batch(size=2, wait=0.01))
async def in_batch(words: list[str]) -> list[list[str]]:
    return [[word, *PAGES] for word in words]

@app.task(kind="process")
def count_in_process(words: list[str]) -> int:
    return len(words)

@app.task()
def count(words: list[str]) -> int:
    return len(words)

@app.task(batch=Batch(size=2, wait=0.01))
async def count_in_batch(several: list[list[str]]) -> list[int]:
    return [len(words) for words in several]
"""


@pytest.mark.real
async def test_every_kind_of_task_and_no_secret_in_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "large_tasks.py").write_text(TASKS)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("QUORATE_LARGE_OUTPUTS", f"file://{tmp_path}/outputs")
    app: Scheduler = importlib.import_module("large_tasks").app
    async with local_node(encryption_key="ab" * 32) as url:
        app.use_nodes(url)
        await app.client.upgrade()
        await app.client.secrets.set("word", "planted-planted", tasks=["*"])
        async with Worker(app, slots=4):
            for make in ("in_process", "in_thread", "in_batch"):
                steps = [
                    {"id": "make", "name": make, "payload": "word"},
                    {"id": "a", "name": "count", "after": ["make"]},
                    {"id": "b", "name": "count_in_process", "after": ["make"]},
                    {"id": "c", "name": "count_in_batch", "after": ["make"]},
                ]
                view = await app.client.workflows.submit(make, steps)
                view = await app.client.workflows.get(view.id, wait=60)
                outputs = [view.step(name).output for name in "abc"]
                assert (view.status, outputs) == ("completed", [3_001] * 3), view
                with pytest.raises(JobFailed, match="the result contains a secret"):
                    await (await app.submit(make, Secret("word"))).result(60)
        await app.close()
    files = [path.read_bytes() for path in (tmp_path / "outputs").glob("*.json")]
    assert [json.loads(each) for each in files] == [["word", *["-" * 1_000] * 3_000]] * 3


async def test_outputs_that_a_workflow_inspects_stay_in_the_cluster_up_to_a_limit(
    url: str, tmp_path: Path
) -> None:
    app = Scheduler(url, name="shop", retry_seconds=10, large_outputs=f"file://{tmp_path}")

    @app.task(max_retries=0)
    async def numbers(size: int) -> list[str]:
        return ["x" * (size // 10 - 3)] * 10

    @app.task()
    async def first(letter: str) -> str:
        return letter[0]

    def step(name: str, task: str, **more: Any) -> dict[str, Any]:
        return {"id": name, "name": task, **more}

    @app.task()
    async def count(letters: list[str]) -> int:
        return len(letters)

    async def ends(size: int, *steps: dict[str, Any]) -> tuple[Any, Any]:
        """Returns whether the output stayed in the cluster, and why the last step failed."""
        begun = [step("a", "numbers", payload=size), *steps]
        view = await app.client.workflows.submit("flow", begun)
        view = await app.client.workflows.get(view.id, wait=60)
        job_id = view.step("a").job_id
        assert job_id is not None
        output = (await app.client.jobs.get(job_id)).output
        return isinstance(output, list), view.steps[-1].reason

    each = step("b", "first", each="a")
    when = {"step": "a", "when": {"pointer": "/9", "op": "!=", "value": "y"}}
    asks = step("b", "simulate", payload={}, after=[when])
    within = {"id": "w", "workflow": [step("a", "numbers", payload=2 * MIB)]}
    async with Worker(app, slots=4):
        job = await numbers.submit(100_000)  # more than any job may return, less than 1 MiB
        assert "$stored" in (await job.wait(60)).output
        assert await job.result() == ["x" * 9_997] * 10
        assert await ends(500_000, step("b", "count", after=["a"])) == (True, None)
        assert await ends(2 * MIB, step("b", "count", after=["a"])) == (False, None)
        assert await ends(3 * MIB, each) == (True, None)
        assert await ends(3 * MIB, asks) == (True, None)
        kept, reason = await ends(5 * MIB, each)
        assert (kept, reason[:42]) == (False, "nobody can go through what step a returned")
        kept, reason = await ends(5 * MIB, asks)
        assert (kept, reason[:39]) == (False, "nobody can tell whether step a returned")
        # A condition on a fan-out step does not read the outputs of its items.
        rest = {"step": "i", "when": {"pointer": "/failed", "op": "==", "value": 0}}
        items = step("i", "numbers", each=[100_000])
        assert await ends(10, items, step("b", "simulate", payload={}, after=[rest])) == (
            True,
            None,
        )
        inner = await app.client.workflows.submit("flow", [within, step("b", "first", each="w")])
        view = await app.client.workflows.get(inner.id, wait=60)
        assert view.step("b").counts == ItemCounts(total=10, completed=10)
    await app.close()


async def test_a_store_outage_defers_jobs_and_a_missing_file_fails_them(
    url: str, flaky: type[Flaky], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.large_output_store.AGAIN_SECONDS", 0.01)
    monkeypatch.setattr("quorate.worker.large_output_store.POLL_SECONDS", 0.01)
    app = Scheduler(url, name="shop", retry_seconds=10, large_outputs="flaky://outputs")
    told: list[str] = []

    @app.task(max_retries=0)
    async def write() -> str:
        told.append("write")
        return "x" * 2 * MIB

    @app.task(max_retries=0)
    async def size(text: str) -> int:
        return len(text)

    async with Worker(app, slots=1) as worker:
        await worker.registered.wait()
        flaky.fail(5, ConnectionError("no route"))  # each attempt asks twice
        job = await write.submit()
        assert len(await job.result(60)) == 2 * MIB
        assert told == ["write"]  # The task did not run again during the outage.
        stored = (await job.job()).output
        flaky.fail(5, ConnectionError("no route"))
        later = await size.submit(stored)
        assert await later.result(60) == 2 * MIB
        assert (await later.job()).attempt > 2
        flaky.fail(2, ConnectionError("no route"))
        with pytest.raises(Unavailable, match="cannot be read: no route"):
            await job.result(60)
        flaky.store.clear()
        with pytest.raises(JobFailed, match=f"{stored['$stored']} is gone: job {job.id}, which"):
            await (await app.submit("size", {"text": stored}, max_retries=5)).result(60)
        with pytest.raises(OutputMissing):
            await job.result(60)
        flaky.fail(2, PermissionError("read-only key"))  # Waiting would not fix this error.
        with pytest.raises(JobFailed, match="cannot be written to flaky://outputs: read-only key"):
            await (await write.submit()).result(60)
    await app.close()


async def test_many_jobs_wait_out_a_store_outage_that_is_logged_once(
    url: str, flaky: type[Flaky], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("quorate.worker.large_output_store.POLL_SECONDS", 0.01)
    caplog.set_level(logging.INFO, "quorate.worker")
    app = Scheduler(url, name="shop", retry_seconds=10, large_outputs="flaky://outputs")
    ran: list[int] = []

    @app.task(max_retries=0)
    async def write(number: int) -> str:
        ran.append(number)
        return str(number) * 100_000

    async with Worker(app, slots=20) as worker:
        await worker.registered.wait()
        flaky.fail(100, ConnectionError("no route"))
        jobs = [await write.submit(number) for number in range(20)]
        outputs = [await job.result(60) for job in jobs]
    await app.close()
    assert [text[0] for text in outputs] == [str(number)[0] for number in range(20)]
    assert sorted(ran) == [*range(20)]
    told = [record.getMessage() for record in caplog.records if "large outputs" in record.message]
    assert len(told) == 2, told
    assert "no route; jobs that need the store of large outputs wait" in told[0]
    assert "answers again" in told[1]


@pytest.mark.parametrize("max_retries", [1, 0])
async def test_an_output_that_cannot_be_stored_uses_a_retry(
    url: str, flaky: type[Flaky], monkeypatch: pytest.MonkeyPatch, max_retries: int
) -> None:
    monkeypatch.setattr("quorate.worker.large_output_store.HOLD_SECONDS", 0.0)
    app = Scheduler(url, name="shop", retry_seconds=10, large_outputs="flaky://outputs")

    @app.task(max_retries=max_retries)
    async def write() -> str:
        flaky.fail(100, ConnectionError("no route"))
        return "x" * 100_000

    async with Worker(app):
        job = await write.submit()
        with pytest.raises(JobFailed, match="has finished, but its output could not be stored"):
            await job.result(60)
        assert (await job.job()).attempt == max_retries + 1
    await app.close()


async def test_a_read_ends_the_outage_that_a_write_has_found(
    flaky: type[Flaky], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.large_output_store.HOLD_SECONDS", 0.0)
    outage, outputs = StoreCircuitBreaker(), LargeOutputStore("flaky://outputs")
    flaky.fail(1, ConnectionError("no route"))
    with pytest.raises(OutputNotStored, match="no route"):
        await outage.write(lambda: outputs.put(7, 1, b"1"))
    assert await outage.read(lambda: outputs.put(7, 1, b"1"))
    assert not outage.is_on


async def test_a_result_waits_for_a_refused_host_key_beyond_the_limit_for_outages(
    flaky: type[Flaky], monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = iter([0.0, POLL_SECONDS, 60.0])  # The first wait is over at once.
    monkeypatch.setattr("quorate.worker.large_output_store._wait_limit_seconds", limits.__next__)
    monkeypatch.setattr("quorate.worker.large_output_store.AGAIN_SECONDS", 0.01)
    outage, outputs = StoreCircuitBreaker(), LargeOutputStore("flaky://outputs")
    flaky.fail(3, HostKeyRefused("the host key is unknown"))
    assert outputs.fill(await outage.write(lambda: outputs.put(7, 1, b"1"))) == b"1"


NAME = f"7-1-{'ab' * 16}.json"


def written(outputs: LargeOutputStore, value: Any) -> str:
    """Stores `value`, and returns the reference to it."""
    return outputs.put(7, 1, json.dumps(value).encode()).decode()


def test_references_anywhere_are_replaced_and_all_else_stays_as_it_is(tmp_path: Path) -> None:
    outputs = LargeOutputStore(f"file://{tmp_path}/a b/")
    first, second = written(outputs, [1, {"$stored": "as it is"}]), written(outputs, "two")
    escaped = first.replace("/", "\\/").replace(",", " ,\n")
    text = f'{{"a":[{first}, {second},1.10000000000000000001],"{{\\"$stored\\":": {escaped}}}'
    inner = '[1, {"$stored": "as it is"}]'
    found = outputs.fill(text.encode()).decode()
    assert found == f'{{"a":[{inner}, "two",1.10000000000000000001],"{{\\"$stored\\":": {inner}}}'


@pytest.mark.parametrize(
    "address",
    [
        f"memory://outputs/../secret/{NAME}",
        f"memory://outputs/x/../{NAME}",
        f"memory://outputs/x/{NAME}",
        f"memory://outputs-of-others/{NAME}",
        f"memory://outputs//{NAME}",
        f"memory://OUTPUTS/{NAME}",
        f"memory://user@outputs/{NAME}",
        f"memory://outputs/%2e%2e/{NAME}",
        f"memory://outputs/{NAME}?a=b",
        f"memory://outputs/{NAME}\n",
        f"memory:/outputs/{NAME}",
        f"file://outputs/{NAME}",
        f"file:///outputs/{NAME}",
        f"simplecache::memory://outputs/{NAME}",
        "memory://outputs/7-1.json",
        "memory://outputs/..",
        "memory://outputs/",
        "file:///etc/hostname",
        "",
    ],
)
def test_references_to_anything_but_the_stores_outputs_are_refused(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def asked(*_: Any, **__: Any) -> None:
        raise AssertionError("something was accessed")

    monkeypatch.setattr(fsspec, "url_to_fs", asked)
    outputs = LargeOutputStore("memory://outputs")
    for bad in ({"$stored": address, "bytes": 3}, {"bytes": 3, "$stored": address}):
        with pytest.raises(OutputRefused):
            outputs.fill(json.dumps({"a": [bad]}).encode())
    good = {"$stored": f"memory://outputs/{NAME}", "bytes": 3}
    with pytest.raises(OutputRefused):  # before the good one is read
        outputs.fill(json.dumps([good, {"$stored": address, "bytes": 3}]).encode())
    with pytest.raises(OutputRefused, match=f"at most {STORED_BYTES_MAX} bytes can be loaded"):
        outputs.fill(json.dumps([{**good, "bytes": STORED_BYTES_MAX // 2 + 1}] * 2).encode())


def test_decoding_a_large_value_waits_for_no_garbage_collection() -> None:
    """The collector would scan the decoded objects again and again, and block the event loop."""
    text = b"[" + b'{"a":[]},' * 200_000 + b"{}]"
    phases: list[str] = []

    def note(phase: str, _: dict[str, int]) -> None:
        if threading.get_ident() == this_thread:
            phases.append(phase)

    decode, this_thread = decoder_for(list[dict[str, list[int]]], "task"), threading.get_ident()
    gc.collect()  # Otherwise a collection may become due just before decoding starts.
    gc.callbacks.append(note)
    try:
        value = decode(text)
        count = len(phases)  # Later allocations may trigger a collection.
    finally:
        gc.callbacks.remove(note)
    assert (len(value), count, gc.isenabled()) == (200_001, 0, True)
    with pytest.raises(PayloadInvalid):
        decoder_for(int, "task")(text)
    assert gc.isenabled()


def test_a_reference_that_lies_about_the_size_is_refused(tmp_path: Path) -> None:
    outputs = LargeOutputStore(f"file://{tmp_path}")
    right = json.loads(written(outputs, "four"))
    for references in ([{**right, "bytes": 1}], [right, {**right, "bytes": 1}]):
        with pytest.raises(OutputMissing, match="has 6 bytes, and not the 1"):
            outputs.fill(json.dumps(references).encode())


async def test_without_a_store_large_outputs_fail_with_a_hint(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("QUORATE_LARGE_OUTPUTS", raising=False)
    app = Scheduler(url, name="shop", retry_seconds=10)

    @app.task()
    async def repeat(value: Any, times: int) -> list[Any]:
        return [value] * times

    async with Worker(app):
        own = {"$stored": "in the cellar", "bytes": 3}
        assert await (await repeat.submit(own, 1)).result(60) == [own]
        text = "x" * 100_000
        for times, told in ((1, "65536 are allowed"), (50, "at most 4194304 are kept")):
            with pytest.raises(JobFailed, match=f"{told}.* worker with --large-outputs"):
                await (await repeat.submit(text, times)).result(60)
        foreign = {"$stored": f"s3://bucket/{NAME}", "bytes": 3}
        with pytest.raises(JobFailed, match="is a large output: set QUORATE_LARGE_OUTPUTS"):
            await (await repeat.submit(foreign, 1, max_retries=0)).result(60)
    await app.close()


@pytest.mark.parametrize(
    ("address", "told"),
    [
        ("/shared/outputs", "need an address such as s3://bucket/outputs"),
        ("file://shared/outputs", "need an address such as"),
        (
            "nonsense://a:secret@b",
            r"cannot be stored in nonsense://b \(Protocol not known: nonsense",
        ),
        ("https://example.org/outputs", "HTTP address, which is read-only"),
    ],
)
def test_an_invalid_store_address_is_refused_at_once(address: str, told: str) -> None:
    with pytest.raises(ValueError, match=told) as raised:
        Worker(large_outputs=address)
    assert "secret" not in str(raised.value)


def test_a_missing_library_gives_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fsspec", None)
    with pytest.raises(ValueError, match=r"pip install 'quorate-scheduler\[stores\]'"):
        Worker(large_outputs="s3://bucket/outputs")
    reference = {"$stored": f"s3://bucket/outputs/{NAME}", "bytes": 3}
    with pytest.raises(QuorateError, match=r"pip install 'quorate-scheduler\[stores\]'"):
        LargeOutputStore("s3://bucket/outputs").fill(json.dumps(reference).encode())


async def test_a_worker_tries_its_store_when_it_starts(
    url: str, tmp_path: Path, flaky: type[Flaky], caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(QuorateError, match="large outputs cannot be written to file://"):
        await Worker(nodes=url, large_outputs=f"file://{tmp_path}/file").run()
    flaky.fail(1, type("NoCredentialsError", (Exception,), {})("Unable to locate credentials"))
    with pytest.raises(QuorateError, match="flaky://outputs: Unable to locate credentials"):
        await Worker(nodes=url, large_outputs="flaky://outputs").run()
    flaky.fail(1, ConnectionError("no route"))
    async with Worker(nodes=url, large_outputs="flaky://outputs") as worker:
        await worker.registered.wait()
    assert "flaky://outputs: no route; jobs that need the store are tried again" in caplog.text
    async with Worker(nodes=url, large_outputs=f"file://{tmp_path}/outputs") as worker:
        await worker.registered.wait()
    assert [*(tmp_path / "outputs").iterdir()] == []


def test_a_removal_counts_the_files_that_are_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    files, outputs = Mock(), LargeOutputStore("memory://outputs")
    monkeypatch.setattr(outputs, "_with_file_system", lambda work: work(files, "root"))
    files.call_s3.return_value = {"Deleted": [{"Key": "a"}, {"Key": "b"}]}
    assert outputs.remove(["a", "b"]) == 2
    files.call_s3.return_value = {"Errors": [{"Key": "c", "Code": "AccessDenied"}]}
    files.rm_file.side_effect = [None, FileNotFoundError, PermissionError, PermissionError]
    assert outputs.remove(["a", "b", "c"]) == 2
    with pytest.raises(QuorateError, match="nothing can be removed"):
        outputs.remove(["c"])
    assert [each.args[0] for each in files.rm_file.call_args_list] == [f"root/{n}" for n in "abcc"]


def test_a_bucket_is_listed_page_by_page(monkeypatch: pytest.MonkeyPatch) -> None:
    files, outputs = Mock(), LargeOutputStore("memory://outputs")
    monkeypatch.setattr(outputs, "_with_file_system", lambda work: work(files, "bucket/root"))
    files.split_path.return_value = "bucket", "root", None
    files.call_s3.side_effect = [
        {"Contents": [{"Key": "root/a"}], "IsTruncated": True, "NextContinuationToken": "next"},
        {"Contents": [{"Key": "root/b"}]},
    ]
    assert [*outputs.names()] == ["a", "b"]
    assert files.call_s3.call_args.kwargs == {
        "Bucket": "bucket",
        "Prefix": "root/",
        "Delimiter": "/",
        "ContinuationToken": "next",
    }
