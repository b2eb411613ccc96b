"""Runs `python -m bench.shards` at a small scale, and checks what it counts."""

import re

import pytest

from bench import shards

pytestmark = [pytest.mark.real, pytest.mark.timeout(300), pytest.mark.usefixtures("forked")]


async def test_jobs_go_straight_to_their_cells_and_the_capacity_is_called_a_calculation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    await shards.main(shards.parse_arguments(["--cells=2", "--seconds=2", "--callers=8"]))
    printed = capsys.readouterr().out
    forwarded, jobs = re.search(r"then (\d+) for (\d+) jobs", printed).groups()
    assert int(forwarded) < int(jobs) / 20  # The workers' own requests are counted too.
    assert "Calculated, not measured" in printed


async def test_an_existing_deployment_is_measured(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shards, "WARM_UP_S", 0)
    load = shards.Load(seconds=5, callers=4, rate=20)  # It outlasts a stall of two seconds.
    async with shards.local_cells(2, 1) as (deployment, _):
        await shards.measure_deployment(deployment.nodes, load, 1)
    rates = re.findall(r"(?:submitted|completed): ([\d,]+) jobs/s", capsys.readouterr().out)
    assert len(rates) == 2 and "0" not in rates
