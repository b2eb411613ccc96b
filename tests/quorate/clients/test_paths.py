"""Tests that names are escaped in URL paths, and that names that cannot be sent are refused."""

import socket
from collections.abc import Iterator

import pytest

from quorate import Client
from quorate.cli.command_line import run
from quorate.clients.connection.url_paths import path_of
from quorate.errors import ValidationError

COMMANDS = [
    "queues pause",
    "queues show",
    "tasks resume",
    "jobs show",
    "jobs cancel",
    "dlq show",
    "schedules show",
    "schedules next",
    "calendars show",
    "workers drain",
    "cluster remove",
]


@pytest.fixture
def url() -> Iterator[str]:
    """The URL of a server that fails the test if anything connects to it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.getsockname()[1]}"
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


def test_a_name_keeps_its_characters() -> None:
    assert path_of("queues", "a/b c?ü", "pause") == "/v1/queues/a%2Fb%20c%3F%C3%BC/pause"
    assert path_of("jobs", "...") == "/v1/jobs/..."


@pytest.mark.real
@pytest.mark.parametrize("name", ["", ".", ".."])
async def test_a_name_that_no_path_can_have_is_sent_nowhere(name: str, url: str) -> None:
    async with Client(url) as client:
        with pytest.raises(ValidationError, match="does not name a valid queue"):
            await client.queues.pause(name)


@pytest.mark.real
@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_refuses_an_empty_name(
    command: str, url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["--nodes", url, *command.split(), ""]) in (1, 2)
    told = capsys.readouterr().err
    assert "was not sent: the name or id is empty" in told
