"""Tests that a new tenant gets existing work only on request, and keeps that work encrypted."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from api_fakes import serving

from quorate import Client, Conflict, Scheduler, Worker
from quorate.testing import local_node

KEY = {"name": "k", "role": "submitter", "tenant": "mail"}
GRANT = {"claim": "sub", "value": "*", "role": "viewer", "tenant": "mail"}
SIGN_ON = {"issuer": "https://127.0.0.1:1", "client_id": "quorate", "grants": [GRANT]}
ENCRYPTION_KEYS = f"mail={'ab' * 32}\ndefault={'cd' * 32}"
JOB = {"name": "t", "queue": "mail.high"}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/jobs", {"name": "t", "queue": "mail.high"}),
        ("/v1/schedules", {"name": "t", "queue": "mail.high", "schedule": "0 3 * * *"}),
    ],
)
async def test_only_quotas_adopt_existing_work(tmp_path: Path, path: str, body: Any) -> None:
    async with serving(tmp_path, encryption_key=f"mail={'ab' * 32}") as api:
        admin = {"Authorization": f"Bearer {(await api('POST', '/v1/access/init')).json['key']}"}
        assert (await api("POST", path, body, **admin)).status == 201
        for request in (
            ("POST", "/v1/keys", KEY),
            ("PUT", "/v1/sign-on/ci", SIGN_ON),
            ("PUT", "/v1/tenants/mail/encryption", {"enabled": True}),
        ):
            refused = await api(*request, **admin)
            assert refused.code == "conflict", request
            assert "quorate access quotas mail" in refused.json["detail"]
        assert (await api("POST", "/v1/keys", KEY | {"tenant": "mai"}, **admin)).status == 201
        assert (await api("PUT", "/v1/tenants/mail", {}, **admin)).status == 200
        assert (await api("POST", "/v1/keys", KEY, **admin)).status == 201


@pytest.mark.parametrize(
    "work",
    [
        ("POST", "/v1/jobs", JOB),
        ("POST", "/v1/jobs", {"name": "t", "on_success": JOB}),
        ("POST", "/v1/schedules", JOB | {"schedule": "0 3 * * *"}),
        ("PUT", "/v1/rules/welcome", {"event": "joined", "job": JOB}),
        ("PUT", "/v1/rules/mail.welcome", {"event": "joined", "job": JOB}),
    ],
)
async def test_only_encryption_adopts_encrypted_work(tmp_path: Path, work: Any) -> None:
    async with serving(tmp_path, encryption_key=ENCRYPTION_KEYS) as api:
        admin = {"Authorization": f"Bearer {(await api('POST', '/v1/access/init')).json['key']}"}
        await api("PUT", "/v1/tenants/default/encryption", {}, **admin)
        created = await api(*work, **admin)
        assert created.status in (200, 201), created.json
        for request in (
            ("PUT", "/v1/tenants/mail", {}),
            ("POST", "/v1/keys", KEY),
            ("PUT", "/v1/sign-on/ci", SIGN_ON),
        ):
            refused = await api(*request, **admin)
            assert refused.code == "conflict", request
            assert "`quorate access encrypt mail`" in refused.json["detail"]
        assert (await api("PUT", "/v1/tenants/mai", {}, **admin)).status == 200
        assert (await api("PUT", "/v1/tenants/mail/encryption", {}, **admin)).status == 200
        assert (await api("PUT", "/v1/tenants/mail", {}, **admin)).json["encrypted"]
        assert (await api("POST", "/v1/keys", KEY, **admin)).status == 201


@pytest.mark.parametrize("sign", ["worker", "window", "limit", "application"])
async def test_a_queue_without_jobs_stays_encrypted(tmp_path: Path, sign: str) -> None:
    app = Scheduler(name="shop")

    @app.task(queue="mail.high" if sign == "application" else "default")
    async def send() -> None:
        pass

    queues = ["mail.high" if sign == "worker" else "default"]
    node = local_node(tmp_path, encryption_key=ENCRYPTION_KEYS)
    async with node as url, Client(url) as admin, Worker(app, nodes=url, queues=queues):
        await admin.access.encrypt("default")
        if sign == "window":
            await admin.queues.change("mail.high", windows="03:00-04:00")
        if sign == "limit":
            await admin.queues.change("mail.high", concurrency=1)
        await asyncio.sleep(5)
        with pytest.raises(Conflict, match="quorate access encrypt mail"):
            await admin.transport.json("PUT", "/v1/tenants/mail", {})
        await admin.transport.json("PUT", "/v1/tenants/mai", {})
        await admin.access.encrypt("mail")


async def test_an_adoption_leaves_no_plain_text_on_disk(tmp_path: Path) -> None:
    async with serving(tmp_path, encryption_key=ENCRYPTION_KEYS) as api:
        await api("PUT", "/v1/tenants/default/encryption", {})
        ids = [await api.submit(queue="mail.high", payload="private")]
        await api("PUT", "/v1/tenants/mail", {})
        ids.append(await api.submit(queue="mail.high", payload="private"))
        await api("PUT", "/v1/tenants/mail/encryption", {})
        ids.append(await api.submit(queue="mail.high", payload="private"))
        await api.worker(queues=("mail.high",))
        await asyncio.sleep(0.1)
        report = {"attempt": 1, "output": "private", "log": "private"}
        for job_id in ids:
            assert (await api("PUT", f"/v1/jobs/{job_id}/complete", report)).status == 204
            job = await api.get(f"/v1/jobs/{job_id}")
            assert (job["payload"], job["output"]) == ("private", "private")
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"mail.high" in stored
    assert b"private" not in stored


async def test_a_placement_does_not_adopt_an_encrypted_queue(tmp_path: Path) -> None:
    key = f"qrt_0_{'ab' * 32}"
    key_file = tmp_path / "admin.key"
    key_file.write_text(key)
    settings: Any = {"access_key_file": key_file, "encryption_key": ENCRYPTION_KEYS}
    async with (
        local_node(tmp_path / "home", **settings) as home,
        local_node(tmp_path / "c2", **settings) as other,
        Client(home, key=key) as admin,
    ):
        await asyncio.sleep(5)  # Both clusters store their first key.
        await admin.cells.add("c2", other)
        await admin.access.encrypt("default")
        await (await admin.submit("t", queue="mail.high")).cancel()
        with pytest.raises(Conflict, match="quorate access encrypt mail"):
            await admin.cells.place("mail", "c2")
        await admin.cells.place("red", "c2")
        await admin.access.encrypt("mail")
