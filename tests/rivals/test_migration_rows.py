"""Each row on retries, timeouts and shutdown gives the same job history on both sides.

    .ci/install rivals
    pytest -m nightly tests/rivals -k Huey

Quorate's side takes its options from the row's last cell. The other side is the library's own
worker, which runs an application from `apps`.
"""

import asyncio
import json
import re
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from chaos.live.processes import ROOT
from quorate import RetryLater, Scheduler, Worker
from quorate.testing import eager, simulated
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.worker import SimulatedWorker
from tests.docs.page_examples import examples

from .apps.ledger import SLOW_SECONDS, STARTS_MAX
from .runs import BIN, Rival

HEADER = "| library | with | a job | to keep that |"


class Row(NamedTuple):
    library: str
    setting: str  # the row's second cell
    case: str
    starts: int
    completes: bool = False

    @property
    def events(self) -> list[str]:
        return ["begin"] * self.starts + ["end"] * self.completes


ROWS = [
    Row("Celery", "no options", "default", 1),
    Row("Celery", "`autoretry_for`", "retries", 4),
    Row("Celery", "`self.retry(countdown=30)`", "delay", 4),
    Row("Celery", "`self.retry(max_retries=None)`", "delay_with_none", 4),
    Row("Celery", "`self.retry()` in a `@task(max_retries=None)`", "endless", STARTS_MAX, True),
    Row("Celery", "`time_limit=60`", "timeout", 1),
    Row("Celery", "`soft_time_limit=60`", "soft_timeout", 1),
    Row("Celery", "SIGTERM", "shutdown", 1, True),
    Row("RQ", "no options", "default", 1),
    Row("RQ", "`Retry(max=2)`", "retries", 3),
    Row("RQ", "`job_timeout=60`", "timeout", 1),
    Row("RQ", "`job_timeout=60` and `Retry(max=2)`", "timeout_with_retries", 3),
    Row("RQ", "SIGTERM", "shutdown", 1, True),
    Row("Huey", "no options", "default", 1),
    Row("Huey", "`retries=2`", "retries", 3),
    Row("Huey", "`raise RetryTask`", "endless", STARTS_MAX, True),
    Row("Huey", "`timeout=60`", "timeout", 1),
    Row("Huey", "SIGINT", "shutdown_by_sigint", 1, True),
    Row("Huey", "SIGTERM", "shutdown", 1),
    Row("Dramatiq", "no options", "default", STARTS_MAX, True),
    Row("Dramatiq", "`max_retries=2`", "retries", 3),
    Row("Dramatiq", "`raise Retry(delay=...)` and `max_retries=2`", "delay", 3),
    Row("Dramatiq", "`time_limit=60_000` and `max_retries=2`", "timeout_with_retries", 3),
    Row("Dramatiq", "SIGTERM", "shutdown", 1, True),
    Row("arq", "no options", "default", 1),
    Row("arq", "`raise Retry(defer=...)`", "delay", 5),
    Row("arq", "`timeout=60`", "timeout", 1),
    Row("arq", "SIGTERM", "shutdown", 2, True),
    Row("django-q2", "the Redis broker", "redis", 1),
    Row("django-q2", "the ORM broker", "default", STARTS_MAX, True),
    Row("django-q2", "the ORM broker and `ack_failures`", "no_retries", 1),
    Row("django-q2", '`"max_attempts": 3`', "retries", 3),
    Row("django-q2", '`"timeout": 60` and `"max_attempts": 3`', "timeout_with_retries", 3),
    Row("django-q2", "SIGTERM", "shutdown", 1, True),
    Row("SAQ", "no options", "default", 1),
    Row("SAQ", "`retries=3`", "retries", 3),
    Row("SAQ", "`timeout=60`", "timeout", 1),
    Row("SAQ", "`timeout=60` and `retries=3`", "timeout_with_retries", 3),
    Row("SAQ", "SIGTERM", "shutdown", 2, True),
    Row("Taskiq", "no options", "default", 1),
    Row("Taskiq", "`retry_on_error=True, max_retries=3`", "retries", 3),
    Row("Taskiq", "`context.requeue()`", "endless", STARTS_MAX, True),
    Row("Taskiq", "`timeout=60`", "timeout", 1),
    Row("Taskiq", "SIGTERM", "shutdown", 1, True),
]
each_row = pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.library}-{row.case}")


def advice_in_manual() -> dict[tuple[str, str], str]:
    """Returns the last cell of each row, by its first two cells."""
    found = {}
    for page in (ROOT / "docs/move").glob("*.md"):
        table = page.read_text(encoding="utf-8").partition(HEADER)[2].partition("\n\n")[0]
        for line in table.splitlines()[2:]:
            library, setting, _, advice = line.strip("| ").split(" | ")
            found[library, setting] = advice
    return found


def task_options(advice: str) -> dict[str, Any]:
    written = re.findall(r"`(\w+=[^`]*)`", advice)
    options: dict[str, Any] = eval(f"dict({', '.join(written)})")
    return options


def example(page: str, name: str) -> str:
    sources = (each.code for each in examples(ROOT / "docs" / page))
    return next(source for source in sources if name in source)


def test_every_row_of_the_manual_is_run() -> None:
    assert sorted(advice_in_manual()) == sorted((row.library, row.setting) for row in ROWS)


class Busy(Exception):
    retry_after_seconds = 30


@each_row
async def test_on_quorate(row: Row) -> None:
    advice = advice_in_manual()[row.library, row.setting]
    app = Scheduler(name="shop")
    events: list[str] = []

    @app.task(requires={"pool": "ported"}, **task_options(advice))
    async def ported() -> None:
        events.append("begin")
        if "timeout" in row.case:
            await asyncio.sleep(90)
        elif "shutdown" in row.case:
            await asyncio.sleep(SLOW_SECONDS)
        elif len(events) < STARTS_MAX:
            if "RetryLater" in advice:
                raise RetryLater(30)
            raise Busy if "retry_after_seconds" in advice else ValueError
        events.append("end")

    def worker(name: str) -> Worker:
        made = SimulatedWorker(app, SimulatedProcess(name), world.cluster.turns, 1)
        made.labels["pool"] = "ported"
        flag = re.search(r"--grace-seconds (\d+)", advice)
        made.grace_seconds = int(flag[1]) if flag else None
        return made

    async with simulated(app, nodes=1, workers=1) as world:
        job = await ported.submit()
        if "shutdown" in row.case:
            async with worker("old"):
                await asyncio.sleep(2)
        async with worker("new"):
            await job.wait()
    assert events == row.events


@pytest.fixture
def installed() -> None:
    if not BIN.exists():
        pytest.skip("the other libraries are missing: run `.ci/install rivals`")


@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("installed")
@each_row
def test_on_the_library(row: Row, tmp_path: Path) -> None:
    rival = Rival(row.library, row.case, tmp_path)
    assert rival.run() == row.events
    if row.case == "default":  # Nobody wants to wait for these defaults.
        defaults = json.loads(rival.evaluate("globals().get('DEFAULTS', {})"))
        options = task_options(advice_in_manual()[row.library, row.setting])
        assert options.get("timeout") == defaults.get("timeout")
        assert options["max_retries"] == defaults.get("retries", options["max_retries"])


@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.usefixtures("installed")
def test_the_recipe_for_loguru(tmp_path: Path) -> None:
    program = example("use/integrations.md", "loguru") + LOGURU_TASKS
    output = subprocess.check_output([BIN / "python", "-c", program], cwd=tmp_path, text=True)
    for log in json.loads(output):
        assert log.startswith("INFO hello, Ann\nERROR no address\nTraceback")
        assert log.endswith("KeyError: 'bob'")


LOGURU_TASKS = """
import json
from quorate import Scheduler
from quorate.testing import eager

app = Scheduler("http://127.0.0.1:1", name="shop")

@app.task()
def plain() -> None:
    logger.info("hello, {}", "Ann")
    try:
        {}["bob"]
    except KeyError:
        logger.exception("no address")

@app.task()
async def coroutine() -> None:
    plain()

logger.info("outside a job")
with eager(app):
    jobs = [plain.submit_sync(), coroutine.submit_sync()]
    print(json.dumps([app.client_sync.jobs.logs(job.id)[0].text for job in jobs]))
"""


def run_example(name: str) -> Scheduler:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    code = compile(example("move/rq-huey-dramatiq-arq.md", name), name, "exec", dont_inherit=True)
    exec(code, {"app": app, "__name__": __name__})
    return app


async def test_a_feed_that_stays_down_ends_its_job() -> None:
    app = run_example("FeedDown")
    with eager(app):
        job = await (await app.tasks["fetch_feed"].submit("feed")).wait()
    assert (job.status, job.attempt) == ("failed", 5)


async def test_a_function_keeps_its_ctx_dictionary() -> None:
    app = run_example("partial(")
    with eager(app):
        assert await (await app.tasks["greet"].submit("Ann")).result() == "hello, Ann"
