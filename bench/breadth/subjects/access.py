"""Submissions with a bearer token. The size is the number of groups that the token lists."""

import json
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

lazy from joserfc import jwt
lazy from joserfc.jwk import RSAKey

from bench.breadth.application import double
from bench.breadth.interfaces import Http, Sdk
from bench.breadth.subjects.jobs import expect_doubles
from bench.breadth.workload import Interface, Run, Setup, workload
from quorate.wire.oidc_issuers import Grant, SignOn


@asynccontextmanager
async def _issuer(run: Run, sdk: Sdk) -> AsyncIterator[Callable[[int], str]]:
    """Runs an issuer on loopback that the cluster trusts. Yields a function that signs tokens."""
    key = RSAKey.generate_key(2048, {"kid": run.token})

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            """One document serves as the issuer's metadata and as its key set."""
            keys = [key.as_dict(private=False)]
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(json.dumps({"issuer": url, "jwks_uri": url, "keys": keys}).encode())

    def sign(number: int) -> str:
        claims = {
            "iss": url,
            "aud": "quorate",
            "sub": "bench",
            "exp": int(time.time()) + 600,
            "jti": str(number),
            "groups": [f"group-{group}" for group in range(run.size)],
        }
        return str(jwt.encode({"alg": "RS256", "kid": run.token}, claims, key))

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}/{run.token}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        grant = Grant(claim="groups", value=f"group-{run.size - 1}", role="submitter")
        sign_on = SignOn(issuer=url, client_id="quorate", grants=(grant,))
        try:
            await sdk(sdk.client.access.set_sign_on("bench", sign_on))
            yield sign
        finally:
            server.shutdown()


async def _submit_with(run: Run, http: Http, tokens: list[str]) -> None:
    """Submits one job with each token. The nodes fetch the signing key before the timed part."""
    headers = [{"Authorization": f"Bearer {token}"} for token in tokens]
    http.send("GET", "/v1/jobs?limit=1", headers=headers[0])
    with run.timed(run.count):
        for number, authorization in enumerate(headers):
            job = {"name": double.name, "payload": number, "tags": [run.token]}
            http.send("POST", "/v1/jobs", json.dumps(job).encode(), authorization)
        await http.sdk.drain()
    await expect_doubles(http.sdk, run.count, tag=run.token)


@workload("access.token", "job", {1: 300, 300: 200}, [Interface.HTTP], also_on=[Setup.THREE_NODES])
async def one_token(run: Run, http: Http) -> None:
    """The large token is too long for a fast connection."""
    async with _issuer(run, http.sdk) as sign:
        await _submit_with(run, http, [sign(0)] * run.count)


@workload("access.new_token", "job", {1: 200, 300: 150}, [Interface.HTTP])
async def new_tokens(run: Run, http: Http) -> None:
    """Each request has another token, whose signature the node must verify."""
    async with _issuer(run, http.sdk) as sign:
        await _submit_with(run, http, [*map(sign, range(run.count))])
