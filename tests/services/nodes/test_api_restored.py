"""Tests schedule versions in a restored cluster, where versions do not start at 1."""

import pytest

from cluster.machine.apply import apply
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.commands import Batch, BeginLife
from cluster.machine.reducers.nodes.ids_after_restore import mark_restored

NOON = {"name": "t", "schedule": "0 12 * * *"}


@pytest.fixture(autouse=True)
def restored(node):
    state = node.raft.state
    mark_restored(state)
    apply(state, Batch(state.epoch, state.now_ms, [BeginLife(1_000_000, 7_000)]))


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "/v1/schedules/x", NOON),
        ("POST", "/v1/schedules", {**NOON, "id": "x"}),
    ],
)
async def test_creating_a_schedule_returns_its_real_version(api, method, path, body):
    created = await api(method, path, body)
    assert created.status == 201
    assert created.json["version"] == (await api.get("/v1/schedules/x"))["version"] == 7_001
    changed = await api("PUT", "/v1/schedules/x", NOON, **{"If-Match": created.headers["ETag"]})
    assert changed.status == 200


async def test_if_match_accepts_the_highest_version(api, node):
    await api("PUT", "/v1/schedules/x", NOON)
    version = node.raft.state.tables.schedules["x"].version = COUNT_MAX
    changed = await api("PUT", "/v1/schedules/x", NOON, **{"If-Match": f'"{version}"'})
    assert changed.status == 200
