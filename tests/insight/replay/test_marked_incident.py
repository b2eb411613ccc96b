"""One word in every place where people can put text: an incident has it nowhere."""

import asyncio
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
from incident_files import content

from cluster.insight.replay.__main__ import main
from quorate import Context, Scheduler, Worker
from quorate.clients.client import Client
from quorate.testing import local_node

WORD = "zebrafinch"
JOB = {
    "name": "send", "queue": "mail", "payload": {WORD: [WORD, 17]}, "tags": [WORD],
    "unique_key": f"{WORD}-1", "description": f"for {WORD}", "metadata": {WORD: WORD},
    "keys": {"customer": WORD}, "locks": [f"lock-{WORD}"],
}  # fmt: skip
BARE = {"name": "send", "queue": "mail", "tags": [WORD]}
WORK = {"name": "send", "queue": "mail", "payload": {"to": WORD}, "tags": [WORD]}
CALLS: list[tuple[str, str, Any]] = [
    ("PUT", f"/v1/secrets/{WORD}", {"tasks": ["*"], "value": f"secret-{WORD}"}),
    ("POST", "/v1/jobs", JOB),
    ("POST", "/v1/jobs", {**JOB, "payload": f"secret://{WORD}", "unique_key": f"{WORD}-2"}),
    ("POST", "/v1/schedules", {
        **WORK, "id": "nightly", "schedule": "0 3 * * *", "description": WORD, "paused": True,
        "note": WORD,
    }),
    ("PATCH", "/v1/schedules/nightly", {"payload": f"other {WORD}"}),
    ("PUT", f"/v1/templates/{WORD}", {
        "job": {**WORK, "payload": {"to": "{{to}}", "from": WORD}},
        "parameters": {"to": {"type": "string", "default": WORD}}, "description": WORD,
    }),
    ("PUT", f"/v1/hooks/{WORD}", {"sender": "github", "secret": WORD, "job": BARE}),
    ("PUT", f"/v1/rules/{WORD}", {"event": f"{WORD}:*", "job": BARE}),
    ("POST", f"/v1/events/{WORD}:1", {"payload": {"text": WORD}}),
    ("PUT", f"/v1/channels/{WORD}", {"kind": "pagerduty", "secret": WORD}),
    ("PUT", f"/v1/alerts/{WORD}", {
        "watch": "waiting", "limit": 10**9, "notify": [WORD], "note": WORD,
    }),
    ("PUT", f"/v1/checkins/{WORD}", {"every_seconds": 60}),
    ("POST", f"/v1/locks/{WORD}", {"owner": WORD}),
    ("PUT", f"/v1/limits/customer/{WORD}", {"concurrency": 1}),
    ("POST", f"/v1/limits/customer/{WORD}/pause", {"note": WORD}),
    ("POST", "/v1/workflows", {
        "name": WORD, "steps": [{"id": WORD, **WORK}, {"id": "b", **WORK, "after": [WORD]}],
    }),
    ("PATCH", "/v1/queues/other", {"paused": True, "note": f"for {WORD}"}),
    ("PUT", f"/v1/tenants/{WORD}", {"jobs": 10}),
    ("POST", "/v1/jobs", {**WORK, "queue": f"{WORD}.mail"}),
    ("PATCH", f"/v1/queues/{WORD}.mail", {"paused": True}),
]  # fmt: skip


async def live(url: str, encrypted: list[str]) -> None:
    """Jobs that fail, log and ask, too. `encrypted`: tenants whose payloads are."""
    async with Client(url) as anybody:
        await anybody.upgrade()
        key = (await anybody.access.init(name=WORD)).key
    app = Scheduler(url, name="shop", key=key)

    @app.task(queue="work", max_retries=0)
    async def fail(ctx: Context, text: str) -> None:
        ctx.log(text)
        ctx.checkpoint({"at": text})
        raise ValueError(f"no {text}")

    @app.task(queue="work")
    async def ask(ctx: Context, text: str) -> str:
        await ctx.run(text, lambda: f"step {text}")
        answer = await ctx.ask(f"What about {text}?", str, timeout="1h", text=text)
        return f"{answer.value if answer else ''} {text}"

    client = app.client
    async with client, Worker(app, queues=["work"], name=WORD, slots=4):
        for tenant in encrypted:
            await client.access.encrypt(tenant)
        for method, path, body in CALLS:
            await client.transport.json(method, path, body)
        await fail.submit(WORD)
        asked = await ask.submit(WORD)
        async with asyncio.timeout(30):
            while not (questions := await client.questions.list()):
                pass  # each answer takes a moment
        await client.questions.answer(questions[0].id, f"yes, {WORD}")
        assert WORD in await asked.result(30)
        await client.queues.pause("mail")


@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_word_that_is_everywhere_is_not_in_the_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], encrypted: bool
) -> None:
    data, file = tmp_path / "n1", tmp_path / "mail.incident"
    keys = ["ab" * 32, f"{WORD}={'cd' * 32}", f"default={'ef' * 32}"]
    async with local_node(data, encryption_key="\n".join(keys)) as url:
        await live(url, [WORD, "default"] if encrypted else [])
    until = ("--until", "paused(mail)")
    assert main(["export", *until, "--into", str(file), "--open", str(data)]) == 0
    assert WORD.encode() in content(file)
    assert main(["export", *until, "--into", str(file), str(data)]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["shows_it"]
    found = content(file).lower()
    at = found.find(WORD.encode())
    assert at < 0, repr(found[max(at - 60, 0) : at + 30])
    with tarfile.open(file) as tar:
        assert not any(WORD in name for name in tar.getnames())
    assert main(["run", str(file)]) == 1
    told = json.loads(capsys.readouterr().out)
    assert (told["did"][0]["what"], told["differs_from"]) == ("paused queue mail", None)
    until = ("--until", f"paused({WORD}.mail)")
    assert main(["export", *until, "--into", str(file), str(data)]) == 0
    assert json.loads(capsys.readouterr().out)["shows_it"]
    assert WORD.encode() not in content(file)
