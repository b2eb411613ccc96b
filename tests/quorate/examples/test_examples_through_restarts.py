"""Tests that each example does all its work once, although its worker gets SIGTERM during the first
job. `tests/quorate/workers/test_worker_protocol.py` covers the worker in JavaScript."""

import asyncio
import hashlib
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from quorate import Client, JobView
from quorate.testing import local_node
from tests.e2e.fork_client import startup_variables

pytestmark = pytest.mark.usefixtures("forked")

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples"

# The application of both workers. The first worker submits the work, and stops itself.
HOST = """
import asyncio, os, signal, time
from datetime import date
from pathlib import Path
from unittest import mock
from quorate import Context

{before_import}

with mock.patch("quorate.embedded"):  # The sidecars use the test's node.
    import {module} as example
app = example.app
app.schedules[:] = [each for each in app.schedules if each.id == "daily_sales"]
is_first = not Path("effects").exists()

def effect(*parts):
    with open("effects", "a") as file:
        print(*parts, file=file)

example.print = effect
Context.log = lambda ctx, text: effect(text)

@app.hooks.before_job
def stop_worker(ctx):
    if not Path("effects").exists():
        os.kill(os.getpid(), signal.SIGTERM)
    effect(f"start {{ctx.job_id}}")

{setup}

@app.hooks.worker_start
async def submit():
    if is_first:
        {submit}
"""


class Case(NamedTuple):
    submit: str
    completed: int = 1
    failed: int = 0
    shows: str = ""  # This text is in an output or an effect.
    setup: str = ""
    before_import: str = ""


# By default, Sentry imports every installed framework, which takes a quarter of a minute.
SENTRY_WITHOUT_FRAMEWORKS = """
import functools, sentry_sdk
sentry_sdk.init = functools.partial(sentry_sdk.init, auto_enabling_integrations=False)
"""


MIGRATE = "example.execute_from_command_line(['site', 'migrate'])"
SHIP = Case("await example.ship.submit_many(['1', '2'])", 2, shows="order 2 shipped")
START_PROVIDER = (
    "from aiohttp.test_utils import TestServer; from assistant.provider import Provider; "
    "server = TestServer(Provider().application()); await server.start_server(); "
    "example.PROVIDER = f'http://127.0.0.1:{server.port}'"
)
CASES = {
    "agent": Case("await example.support.submit({'order': 8})", shows="30 euros are"),
    "assistant.agent": Case(
        "await database.main(); await example.write_mail.submit(uuid4(), 'ann', 'free', 'jobs')",
        completed=3,
        shows="'sent'",
        setup="from uuid import uuid4; from assistant import database\n"
        f"@app.hooks.worker_start\nasync def provide():\n    {START_PROVIDER}",
    ),
    "crawl": Case(
        "for page in range(3): await example.fetch.submit('a', page, locks=['a'])", 3, shows="a/2"
    ),
    "daily_sales": Case(
        "await app.sync_schedules(); await app.client.schedules.backfill('daily_sales', day, day)",
        completed=6,
        shows="2025-03-01: 3.00 euros",
        setup="day = date(2025, 3, 2); example.write_sales(date(2025, 3, 1), a='1', b='2')",
    ),
    "django_sidecar": SHIP,
    "django_site": Case(
        "await example.welcome.submit(1)",
        shows="welcome, Ann",
        setup=f"{MIGRATE}; example.User.objects.get_or_create(username='ann')",
    ),
    "fastapi_service": Case("await example.build.submit({'year': 2026})", shows="report-2026.pdf"),
    "fastapi_sidecar": SHIP,
    "flask_site": Case("await asyncio.to_thread(example.site.test_client().post, '/users/ann')"),
    "order": Case("await example.order.submit(3)", 4, failed=1, shows="shelf-3 is free again"),
    "photos": Case(
        "example.take_photos('.', 2, 60); await example.photos.submit('.')", 4, shows="2 of 2"
    ),
    "pipeline": Case("await example.nightly.submit(7)", 4, shows="'c2': 1521"),
    "pydantic_agent": Case("await example.support.submit('Where?')", shows="the bank pays"),
    "sentry_worker": Case(
        "await example.divide.submit_many([2, 4])",
        2,
        shows="0.25",
        before_import=SENTRY_WITHOUT_FRAMEWORKS,
    ),
    "sidecar": SHIP,
    "tasks": Case("await example.send_mail.submit(example.Mail('a@b', 'hi'))", shows="sent to a@b"),
    "thumbnails": Case(
        "await example.thumbnails.submit('.')",
        completed=101,
        failed=1,
        shows="99 of 100",
        setup="example.PICTURES = 100",
    ),
    "warehouse": Case(
        "example.sell((1, *order), (2, *order)); await example.load_orders.submit()",
        shows="'written': 2",
        setup="at = '2026-05-01 10:00:00'; order = 'a@b', 'DE', 5, 'paid', at, at",
    ),
}


@asynccontextmanager
async def running_worker(folder: Path, url: str, grace: float) -> AsyncIterator[Any]:
    variables = {
        **startup_variables(os.environ),
        "PATH": os.environ["PATH"],
        "PYTHONPATH": f"{ROOT}:{EXAMPLES}:{folder}",
        "QUORATE_NODES": url,
        "TMPDIR": str(folder),
        "DATABASE_URL": f"sqlite+aiosqlite:///{folder}/assistant.db",
        "SITE_DATABASE": str(folder / "site.db"),
        "SITE_DATABASE_URL": f"sqlite:///{folder}/site.db",
    }
    argv = [sys.executable, "-m", "quorate", "worker", "host:app", f"--grace-seconds={grace}"]
    process = await asyncio.create_subprocess_exec(*argv, cwd=folder, env=variables)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def ended_jobs(client: Client, count: int) -> list[JobView]:
    """Approves all questions, and returns the jobs once `count` exist and all have ended."""
    while True:
        jobs = [job async for job in client.jobs.iterate()]
        if len(jobs) >= count and all(job.finished for job in jobs):
            return jobs
        for question in await client.questions.list():
            await client.questions.answer(question.id, True)
        await asyncio.sleep(0.1)


async def run_through_restart(
    folder: Path, module: str, case: Case, grace: float
) -> tuple[list[JobView], list[str]]:
    """Returns the jobs, and the starts and other effects."""
    (folder / "host.py").write_text(HOST.format(module=module, **case._asdict()))
    async with asyncio.timeout(90), local_node() as url, Client(url) as client:
        async with running_worker(folder, url, grace) as first:
            assert await first.wait() == 0
        async with running_worker(folder, url, grace):
            jobs = await ended_jobs(client, case.completed + case.failed)
    return jobs, (folder / "effects").read_text().splitlines()


def test_every_example_has_a_case() -> None:
    files = [*EXAMPLES.glob("*.py"), *EXAMPLES.glob("*/*.py")]
    assert {".".join(file.relative_to(EXAMPLES).with_suffix("").parts) for file in files} == {
        *CASES,
        # These define no tasks.
        *(f"assistant.{name}" for name in ("__init__", "database", "provider", "web")),
    }


@pytest.mark.real
@pytest.mark.counts_work
class TestRestart:
    @pytest.mark.parametrize("module", CASES)
    async def test_short_jobs_run_once(self, tmp_path: Path, module: str) -> None:
        case = CASES[module]
        jobs, effects = await run_through_restart(tmp_path, module, case, grace=30)
        statuses = Counter(job.status for job in jobs)
        assert (statuses["completed"], statuses["failed"]) == (case.completed, case.failed)
        assert case.shows in str([effects, [job.output for job in jobs]])
        repeated = [effect for effect, count in Counter(effects).items() if count > 1]
        # These are durable functions, which leave the stopping worker and are replayed.
        is_durable = module in ("agent", "assistant.agent", "pydantic_agent")
        assert repeated == (["start 1"] if is_durable else [])

    async def test_the_newsletter_sends_each_mail_once(self, tmp_path: Path) -> None:
        case = Case("await example.newsletter.submit(4)", setup=MIGRATE)
        _, effects = await run_through_restart(tmp_path, "django_site", case, grace=0.5)
        assert Counter(effects) == {"start 1": 2, **{f"mail {n} sent": 1 for n in range(100)}}

    async def test_the_checksum_computes_each_round_once(self, tmp_path: Path) -> None:
        slow_round = "lambda data: effect('round') or time.sleep(0.1) or sha256(data)"
        setup = f"from hashlib import sha256; example.hashlib = mock.Mock(sha256={slow_round})"
        case = Case("await example.checksum.submit(40)", setup=setup)
        (job,), effects = await run_through_restart(tmp_path, "tasks", case, grace=0.5)
        digest = b"quorate"
        for _ in range(40):
            digest = hashlib.sha256(digest).digest()
        assert (job.output, Counter(effects)) == (digest.hex(), {"start 1": 2, "round": 40})

    async def test_the_agent_pays_for_each_call_once(self, tmp_path: Path) -> None:
        (job,), _ = await run_through_restart(tmp_path, "agent", CASES["agent"], grace=0.3)
        assert "30 euros are" in job.output
        assert len((tmp_path / "agent-bill.txt").read_text().splitlines()) == 3
