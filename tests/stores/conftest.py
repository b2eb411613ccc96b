"""The fixture that starts each real store."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.live.store_servers import PROGRAMS, StoreServer


@pytest.fixture(params=PROGRAMS)
async def server(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[StoreServer]:
    pytest.importorskip("paramiko" if request.param == "sftp" else "s3fs")
    if shutil.which(PROGRAMS[request.param]) is None:
        pytest.skip(f"{PROGRAMS[request.param]} is missing: run .ci/install stores")
    server = StoreServer(request.param, tmp_path / "server")
    environment = server.environment | {
        "QUORATE_LARGE_OUTPUTS": f"{server.address}/outputs",
        "QUORATE_STORE_DEADLINE": "12",
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    async with server.running():
        yield server
