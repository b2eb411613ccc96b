"""Tests that a `set` command does not drop a stored option that it does not mention."""

from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from quorate.testing import local_node
from tests.quorate.cli.cli_runner import Ended, typed

Cli = Callable[[str], Awaitable[Ended]]
HOOK = "hooks set payments stripe paid --secret the-new-secret"
HOOK_OPTIONS = (
    "--event invoice.paid --deduplicate-by body --headers --encoding windows-1252 --queue books "
    '--key /data/customer --metadata-from user=customer --job {"max_retries":9}'
)
ALERT = "alerts set errors failure_rate 5%"
CHECKIN = "checkins set backup --schedule @daily"


@pytest.fixture
async def cli(capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Cli]:
    async with local_node() as url:

        async def run(line: str) -> Ended:
            return await typed(capsys, url, *line.split())

        assert (await run("channels set ops slack --url http://127.0.0.1:9/")).code == 0
        yield run


@pytest.mark.parametrize(
    ("command", "options"),
    [
        (HOOK, HOOK_OPTIONS),
        (
            ALERT,
            "--queue mail --notify ops --window 5min --for 1min --quiet 0 --note runbook "
            "--escalate-to ops --escalate-after 15min",
        ),
        ("channels set own webhook --url http://127.0.0.1:9/", "--secret c2lnbmluZy1zZWNyZXQ="),
        ("channels set pager pagerduty --secret routing-key", "--url http://127.0.0.1:9/"),
        (CHECKIN, "--timezone Europe/Berlin --grace 10min --longest 1h --note runbook"),
        ("limits set host --weight 2", "--concurrency 5 --adaptive --rate 9/s --burst 3"),
        ("limits set host a --rate 9/s", "--concurrency unlimited --breaker 3 --probe-seconds 7"),
    ],
)
async def test_stored_options_are_dropped_only_with_replace(
    cli: Cli, command: str, options: str
) -> None:
    listing = f"{command.split(maxsplit=1)[0]} list --json"
    for _ in range(2):
        assert (await cli(f"{command} {options}")).code == 0
    before = await cli(listing)

    refused = await cli(command)
    assert refused.code == 1
    flags = [word for word in options.split() if word.startswith("--")]
    assert [flag for flag in [*flags, "--replace"] if flag not in refused.err] == []
    assert await cli(listing) == before

    assert (await cli(f"{command} --replace")).code == 0
    assert (await cli(command)).code == 0


@pytest.mark.parametrize(
    ("command", "stored", "given"),
    [
        (HOOK, f"{HOOK_OPTIONS} --old-secret the-old-secret", HOOK_OPTIONS),
        (HOOK, "--deduplicate-by body --queue a", '--deduplicate-by id --job {"queue":"b"}'),
        (ALERT, "--for 1min --quiet 0 --note runbook", "--for 0 --quiet 5min --note="),
        (CHECKIN, "--timezone Europe/Berlin", "--timezone UTC"),
        ("limits set host", "--concurrency 5", "--concurrency none --rate 9/s"),
        ("limits set host", "--concurrency 5", "--budget 9/d"),
        ("limits set host", "--concurrency 5", "a --rate 9/s"),
        ("limits set host", "--breaker 3 --rate 9/s", "--breaker 4 --rate 8/s"),
    ],
)
async def test_a_command_that_drops_nothing_by_accident_is_accepted(
    cli: Cli, command: str, stored: str, given: str
) -> None:
    assert (await cli(f"{command} {stored}")).code == 0
    assert (await cli(f"{command} {given}")).code == 0
