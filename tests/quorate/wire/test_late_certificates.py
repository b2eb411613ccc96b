"""Tests that a node loads the system's CA certificates only when a connection needs them."""

import asyncio
import os
import ssl
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorate.cli.access.certificates import issue, make_authority

BY_CLIENT = """
async def ask(url):
    async with aiohttp.ClientSession() as session, session.get(url) as answer:
        return await answer.text()
"""
THROUGH_THE_DOOR = """
async def ask(url):
    from quorate.system.outgoing import Outgoing
    door = Outgoing()
    try:
        return (await door.send("GET", url)).body.decode()
    finally:
        await door.close()
"""
PROGRAM = """
import asyncio, sys
import cluster.main
import aiohttp
from quorate.system import lazy_ca_loading

(context,) = lazy_ca_loading._unloaded_contexts
print(context.cert_store_stats()["x509"], asyncio.run(ask(sys.argv[1])))
print(context.cert_store_stats()["x509"], lazy_ca_loading._unloaded_contexts)
"""


@pytest.mark.real
@pytest.mark.parametrize("ask", [BY_CLIENT, THROUGH_THE_DOOR], ids=["client", "door"])
async def test_certificates_are_read_for_the_first_connection(ask: str, tmp_path: Path) -> None:
    authority = make_authority(timedelta(days=60))
    made = issue(authority, ["127.0.0.1:7001"], ["localhost"], timedelta(days=30))
    ca, cert, key = (tmp_path / name for name in ("ca", "cert", "key"))
    ca.write_bytes(authority.certificate_pem())
    cert.write_bytes(made.certificate_pem())
    key.write_bytes(made.key_pem())
    shown = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    shown.load_cert_chain(cert, key)

    async def answer(request: web.Request) -> web.Response:
        return web.Response(text="trusted")

    app = web.Application()
    app.router.add_get("/", answer)
    server = TestServer(app)
    await server.start_server(ssl=shown)
    try:
        running = await asyncio.create_subprocess_exec(
            sys.executable, "-c", ask + PROGRAM, f"https://localhost:{server.port}/",
            stdout=asyncio.subprocess.PIPE, env={**os.environ, "SSL_CERT_FILE": str(ca)},
        )  # fmt: skip
        told, _ = await running.communicate()
    finally:
        await server.close()
    assert told.decode().splitlines() == ["0 trusted", "1 []"]
