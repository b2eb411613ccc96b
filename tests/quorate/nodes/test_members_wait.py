"""Tests how the client waits for a new node to become a voter."""

from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorate import Client
from quorate.clients.resources import members
from quorate.clients.resources.members import Members
from quorate.clients.response_types import MemberView
from quorate.errors import NotCaughtUp


class Told(Members):
    """A fake `Members` API that lists one joining member with the given fields."""

    def __init__(self, **said: Any) -> None:
        self.said = MemberView(id="n4:7001", standing="joining", **said)

    async def list(self, **which: Any) -> list[MemberView]:
        return [self.said]


async def test_a_full_disk_is_named_at_once() -> None:
    with pytest.raises(NotCaughtUp, match="its disk is full: free space there"):
        await Told(connected=True, disk_full=True).wait_voting("n4:7001", 60)


async def test_a_node_that_is_not_running_is_reported_before_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(members, "SILENT_S", 0.0)
    told: list[str] = []
    with pytest.raises(NotCaughtUp, match="check that it was started"):
        await Told().wait_voting("n4:7001", 0.2, on_silence=told.append)
    (text,) = told
    assert "check its output for the reason" in text


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_replacement_removes_the_old_node_only_after_the_new_one_votes(
    is_repeated: bool,
) -> None:
    standings, methods = ["joining", "joining", "voter", "voter"], []

    async def answer(request: web.BaseRequest) -> web.Response:
        methods.append(request.method)
        if is_repeated and request.method != "GET":
            code, status = ("already_member", 409) if len(methods) == 1 else ("not_found", 404)
            return web.json_response({"code": code, "detail": "done before"}, status=status)
        assert request.method != "DELETE" or request.path.endswith("/old")
        standing = standings.pop(0) if request.method == "GET" else "voter"
        return web.json_response({"epoch": 1, "members": [{"id": "new", "standing": standing}]})

    async with (
        RawTestServer(answer) as server,
        Client(f"127.0.0.1:{server.port}", follow_members=False) as client,
    ):
        assert [each.id for each in await client.members.replace("old", "new")] == ["new"]
    assert methods[:5] == ["POST", "GET", "GET", "GET", "DELETE"]
