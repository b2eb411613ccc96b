"""Tests that what a module sets up at import holds in its jobs."""

import asyncio
import decimal
import json
from pathlib import Path

import pytest
from observed_nodes import ObservedNode, StartProcess, StartWorker, ended

from quorate import Scheduler
from quorate.testing import eager

pytestmark = pytest.mark.usefixtures("forked")


def round_and_change() -> str:
    rounded = decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    return str(rounded)


async def round_async() -> str:
    return round_and_change()


@pytest.mark.parametrize("function", [round_and_change, round_async])
@pytest.mark.parametrize("where", ["import", "hook"])
async def test_each_job_gets_its_own_copy_of_the_decimal_context(
    observed: ObservedNode, start_worker: StartWorker, function: object, where: str
) -> None:
    def set_rounding() -> None:
        decimal.setcontext(decimal.Context(rounding=decimal.ROUND_HALF_UP))

    app = Scheduler(observed.urls, name="shop")
    task = app.task("round")(function)
    with decimal.localcontext():
        set_rounding() if where == "import" else app.hooks.worker_start(set_rounding)
        await start_worker(app)
        handles = await app.submit_many([task.job() for _ in range(5)])
        assert [await handle.result() for handle in handles] == ["2.67"] * 5
        with eager(app):
            assert [await (await task.submit()).result() for _ in range(2)] == ["2.67"] * 2
    await app.close()


SETTINGS_APP = """
import socket
import django, sentry_sdk, structlog
from django import urls
from django.conf import settings
from django.utils import timezone, translation
from quorate import Context, Scheduler

socket.setdefaulttimeout(0.01)
settings.configure(USE_TZ=True, FORCE_SCRIPT_NAME="/shop")
django.setup()
urls.set_urlconf("shop.urls")
timezone.activate("Europe/Berlin")
translation.activate("de")
sentry_sdk.set_tag("shop", "import")
structlog.contextvars.bind_contextvars(shop="import")
app = Scheduler(name="shop")

def read() -> list[str]:
    seen = [
        timezone.get_current_timezone_name(),
        translation.get_language(),
        sentry_sdk.get_isolation_scope()._tags["shop"],
        structlog.contextvars.get_contextvars()["shop"],
        urls.get_script_prefix(),
        urls.get_urlconf(),
    ]
    urls.set_script_prefix("/job")
    urls.set_urlconf("job.urls")
    timezone.activate("UTC")
    translation.activate("fr")
    sentry_sdk.set_tag("shop", "job")
    structlog.contextvars.bind_contextvars(shop="job")
    return seen

app.task("thread")(read)
app.task("process", kind="process")(read)

@app.task("async")
async def read_async() -> list[str]:
    return read()

@app.task("step")
async def read_in_step(ctx: Context) -> list[str]:
    return await ctx.run("read", read)
"""


@pytest.mark.real
async def test_the_settings_of_libraries_hold_in_every_kind_of_task(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    for library in ("django", "sentry_sdk", "structlog"):
        pytest.importorskip(library)
    worker = await start_process(SETTINGS_APP, "--slots", "1")
    expected = ["Europe/Berlin", "de", "import", "import", "/shop/", "shop.urls"]
    for task in ("thread", "process", "async", "step") * 2:
        job = await observed.finished(await observed.add(task, max_retries=0))
        assert job["output"] == expected, task
    worker.terminate()
    assert "all jobs share" not in await ended(worker)


LOGGING_APP = """
import logging
from quorate import Scheduler

logging.info("importing")
logging.basicConfig(OPTIONS)
logging.basicConfig(format="ignored")
app = Scheduler(name="shop")

def pay(way: str) -> None:
    logging.getLogger("audit").warning("paid in a %s", way)

app.task("thread")(pay)
app.task("process", kind="process")(pay)
"""


async def log_of(node: ObservedNode, start: StartProcess, options: str, *flags: str) -> list[str]:
    worker = await start(LOGGING_APP.replace("OPTIONS", options), *flags)
    for task in ("thread", "process"):
        await node.finished(await node.add(task, task))
    worker.terminate()
    return (await ended(worker)).splitlines()


@pytest.mark.real
async def test_basic_config_adds_a_file_to_the_log_of_the_worker(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    file = tmp_path / "audit.log"
    options = f"filename={str(file)!r}, format='%(message)s', level='WARNING'"
    lines = await log_of(observed, start_process, options)
    written = (await asyncio.to_thread(file.read_text)).splitlines()
    assert {"paid in a thread", "paid in a process"} <= {*written}
    assert any("INFO quorate.worker: the worker is shutting down" in line for line in lines)


@pytest.mark.real
async def test_basic_config_sets_the_format(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    lines = await log_of(observed, start_process, "format='> %(message)s'")
    assert [line for line in lines if "paid" in line] == [
        "> paid in a thread",
        "> paid in a process",
    ]


@pytest.mark.real
async def test_basic_config_leaves_a_json_log_intact(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    lines = await log_of(observed, start_process, "format='> %(message)s'", "--log-format", "json")
    assert sum("paid" in json.loads(line)["message"] for line in lines) == 2


@pytest.mark.real
async def test_dict_config_leaves_the_loggers_of_the_worker_enabled(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    set_up = "import logging.config; logging.config.dictConfig({'version': 1})"
    source = LOGGING_APP.replace("logging.basicConfig(OPTIONS)", set_up)
    source = source.replace('"ignored"', '"%(message)s"').replace("audit", "quorate.worker")
    worker = await start_process(source)
    for task in ("thread", "process"):
        await observed.finished(await observed.add(task, task))
    worker.terminate()
    assert (await ended(worker)).count("paid in a") == 2


GUARDED_APP = """
import logging
from quorate import Scheduler

log = logging.getLogger(NAME)
app = Scheduler(name="shop")

def set_up() -> None:
    if not log.hasHandlers():
        log.addHandler(logging.FileHandler(FILE))

set_up()

def pay(way: str) -> None:
    set_up()
    log.warning("paid in a %s", way)

app.task("thread")(pay)
app.task("process", kind="process")(pay)
"""


@pytest.mark.in_ci
@pytest.mark.real
@pytest.mark.parametrize("name", ["audit", ""])
async def test_a_module_that_finds_no_handler_adds_its_own(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path, name: str
) -> None:
    file = tmp_path / "audit.log"
    source = GUARDED_APP.replace("NAME", repr(name)).replace("FILE", repr(str(file)))
    worker = await start_process(source)
    for task in ("thread", "process"):
        await observed.finished(await observed.add(task, task))
    worker.terminate()
    assert "INFO quorate.worker: the worker is shutting down" in await ended(worker)
    written = (await asyncio.to_thread(file.read_text)).splitlines()
    assert [line for line in written if "paid" in line] == ["paid in a thread", "paid in a process"]


@pytest.mark.in_ci
@pytest.mark.real
@pytest.mark.parametrize("name", ["audit", ""])
async def test_a_console_handler_of_such_a_module_prints_each_line_once(
    observed: ObservedNode, start_process: StartProcess, name: str
) -> None:
    source = GUARDED_APP.replace("NAME", repr(name)).replace("FileHandler(FILE)", "StreamHandler()")
    worker = await start_process(source)
    await observed.finished(await observed.add("thread", "thread"))
    worker.terminate()
    output = await ended(worker)
    assert output.count("paid in a thread") == 1
    assert output.count("the worker is shutting down") == 1
