"""Tests that a new tenant gets existing work only if an admin sets its quotas."""

from pathlib import Path
from typing import Any

import pytest
from api_fakes import serving

KEY = {"name": "k", "role": "submitter", "tenant": "mail"}
GRANT = {"claim": "sub", "value": "*", "role": "viewer", "tenant": "mail"}
SIGN_ON = {"issuer": "https://127.0.0.1:1", "client_id": "quorate", "grants": [GRANT]}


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
