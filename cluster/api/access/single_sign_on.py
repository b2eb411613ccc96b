"""/v1/sign-on and /v1/access/login: single sign-on with OpenID Connect."""

import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from cluster.api.access.sign_on_error_page import sign_on_error_page
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.cross_site_protection import scheme_of
from cluster.api.http.endpoint_framework import ENCRYPTION, ApiRequest, Empty, Routes
from cluster.machine.stored.access.rows import SignOnName
from cluster.services.access import single_sign_on as service
from cluster.services.access.role_permissions import ADMIN, OPEN, READ_QUEUE
from cluster.services.access.single_sign_on import (
    Attempt,
    SignOnAnswer,
    SignOnRequest,
    SignOnsAnswer,
)
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query
from quorate.wire import decoders
from quorate.wire.api_keys import FurtherKey, LoginRequest

COOKIE, COOKIE_SECONDS = "quorate_sign_on", 600
NO_LEAK_HEADERS = {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer"}
routes = Routes("access", cells=Cells.HOME)


class StartQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`port` is the local port on the browser's machine where the CLI waits for the key."""

    sign_on: SignOnName
    port: Annotated[int, Meta(ge=1, le=65_535)] | None = None


class ReturnQuery(Query, forbid_unknown_fields=False, frozen=True):
    """The parameters that the issuer adds to the redirect URL. Unknown parameters are ignored."""

    code: str = ""
    state: str = ""
    error: str = ""
    error_description: str = ""


@routes.add(
    "GET",
    "/v1/sign-on",
    "List the OpenID Connect issuers that users and programs can sign on with",
    need=ADMIN,
)
async def list_sign_ons(call: ApiRequest[None, Query]) -> SignOnsAnswer:
    return service.list_sign_ons(call.node)


@routes.add(
    "PUT",
    "/v1/sign-on/{name}",
    "Add or replace an OpenID Connect issuer for single sign-on",
    need=ADMIN,
    path_parameters={"name": SignOnName},
    problems=("conflict", "issuer_unavailable"),
)
async def put_sign_on(call: ApiRequest[SignOnRequest, Query]) -> SignOnAnswer:
    """The cluster contacts the issuer first, so a wrong URL changes nothing."""
    return await service.put_sign_on(call.node, call.path("name"), call.body)


@routes.add(
    "DELETE",
    "/v1/sign-on/{name}",
    "Remove an issuer; keys that it granted stay valid until they expire",
    need=ADMIN,
    problems=("unknown_sign_on",),
)
async def delete_sign_on(call: ApiRequest[None, Query]) -> None:
    await service.delete_sign_on(call.node, call.path("name"))


@routes.add(
    "POST",
    "/v1/access/login",
    "Exchange a token from a configured issuer for an API key",
    need=OPEN,
    status=201,
    problems=("unauthorized", "forbidden", "issuer_unavailable"),
)
async def login(call: ApiRequest[LoginRequest, Query]) -> FurtherKey:
    return await service.login(call.node, call.body)


@routes.add(
    "GET",
    "/v1/access/login",
    "Redirect a browser to the issuer to sign on",
    need=OPEN,
    status=302,
    local=True,
    problems=("unknown_sign_on", "issuer_unavailable"),
    error_page=sign_on_error_page,
)
async def start(call: ApiRequest[None, StartQuery]) -> web.Response:
    scheme = scheme_of(call.request)
    return_url = f"{scheme}://{call.request.host}/v1/access/return"
    attempt, location = await service.begin_attempt(
        call.node, call.query.sign_on, return_url, call.query.port
    )
    response = web.Response(status=302, headers={"Location": location, **NO_LEAK_HEADERS})
    response.set_cookie(
        COOKIE,
        urlsafe_b64encode(msgspec.json.encode(attempt)).decode(),
        max_age=COOKIE_SECONDS,
        path="/v1/access",
        httponly=True,
        samesite="Lax",
        secure=scheme == "https",
    )
    return response


@routes.add(
    "GET",
    "/v1/access/return",
    "Complete a browser's sign-on (the OAuth redirect URI) and give it a key",
    need=OPEN,
    status=302,
    problems=("bad_request", "unauthorized", "forbidden", "issuer_unavailable"),
    error_page=sign_on_error_page,
)
async def come_back(call: ApiRequest[None, ReturnQuery]) -> web.Response:
    query, attempt = call.query, _attempt_from_cookie(call.request)
    if query.error:
        detail = f"{query.error:.100}: {query.error_description:.300}"
        raise ProblemError("bad_request", f"the issuer refused the sign-on: {detail}")
    state = query.state.encode(errors="replace")  # `compare_digest` takes ASCII texts only.
    if attempt is None or not secrets.compare_digest(attempt.state.encode(), state):
        raise ProblemError(
            "bad_request",
            "this sign-on has expired or was not begun in this browser: sign on again",
        )
    new_key = await service.complete_attempt(
        call.node, attempt, query.code, call.request.app[ENCRYPTION]
    )
    # Browsers never send the fragment to a server. The dashboard removes it from the URL.
    location = f"http://127.0.0.1:{attempt.port}/?key=" if attempt.port else "/#key="
    response = web.Response(
        status=302, headers={"Location": location + new_key.key, **NO_LEAK_HEADERS}
    )
    response.del_cookie(COOKIE, path="/v1/access")
    return response


@routes.add(
    "POST",
    "/v1/access/logout",
    "Revoke the caller's key if it comes from a single sign-on; other keys stay valid",
    need=READ_QUEUE,
    body_optional=True,
)
async def logout(call: ApiRequest[Empty, Query]) -> None:
    await service.logout(call.node)


def _attempt_from_cookie(request: web.Request) -> Attempt | None:
    try:
        text = urlsafe_b64decode(request.cookies.get(COOKIE, ""))
        return decoders.decode(text, type=Attempt)
    except ValueError, msgspec.MsgspecError:
        return None
