"""Tests what the worker tells telemetry integrations about its attempts."""

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import JobFailed
from quorate.application.telemetry_observers import WATCHERS, Outcome, Watcher


@simulation()
async def test_only_the_last_attempt_of_a_job_counts_as_failed(cluster: ObservedCluster) -> None:
    outcomes: list[Outcome] = []

    class Recorder(Watcher):
        def ended(self, name: str, queue: str, seconds: float, outcome: Outcome) -> None:
            outcomes.append(outcome)

    @cluster.app.task(max_retries=2)
    async def charge() -> None:
        raise ConnectionError("the bank is down")

    WATCHERS.append(Recorder())  # The simulation restores the list when it ends.
    await cluster.start_worker()
    with pytest.raises(JobFailed):
        await (await charge.submit()).result()
    assert outcomes == ["retried", "retried", "failed"]
