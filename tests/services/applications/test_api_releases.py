"""Tests jobs that are pinned to a release of the workers' code."""

import pytest
from api_fakes import Api

from quorate.wire.parsing.app_release_label import RELEASE_LABEL

OLD, NEW = {RELEASE_LABEL: "3a1b"}, {RELEASE_LABEL: "4f2c"}


async def test_a_job_waits_for_its_release_until_it_is_changed_to_any(api: Api) -> None:
    worker = await api.worker(labels=OLD)
    plain = await api.submit()
    job = await api.submit(release="4f2c", keys={"customer": "a"})
    assert [str(each.job_id) for each in await worker.take()] == [plain]
    why = await api.get(f"/v1/jobs/{job}/why")
    assert why["explanation"] == (
        "no worker of release 4f2c yet; the available workers have 3a1b: `quorate jobs change "
        f"{job} --release any` lets other workers take the job, and after 60 min without such "
        "a worker it fails"
    )
    changed = await api("PATCH", f"/v1/jobs/{job}", {"release": "any"})
    assert (changed.json["placement"], changed.json["keys"]) == (None, {"customer": "a"})
    api.node.wall.advance(300)  # a changed job becomes ready after a short delay
    later = await api.submit()
    taken = [*await worker.take(), *await worker.take()]
    assert {str(each.job_id) for each in taken} == {job, later}


async def test_the_release_is_named_when_there_is_no_worker_at_all(api: Api) -> None:
    job = await api.submit(release="4f2c")
    why = await api.get(f"/v1/jobs/{job}/why")
    assert why["explanation"].startswith("no worker of release 4f2c yet: ")


async def test_a_change_of_other_needs_keeps_the_release(api: Api) -> None:
    job = await api.submit(release="4f2c", requires={"zone": "eu"})
    changed = await api("PATCH", f"/v1/jobs/{job}", {"requires": {"zone": "us"}})
    assert changed.json["placement"]["requires"] == {RELEASE_LABEL: "4f2c", "zone": "us"}
    changed = await api("PATCH", f"/v1/jobs/{job}", {"release": "any"})
    assert changed.json["placement"]["requires"] == {"zone": "us"}


async def test_a_manual_retry_clone_or_replay_drops_the_release(api: Api) -> None:
    worker = await api.worker(labels=NEW)
    jobs = [await api.submit(release="4f2c", max_retries=0) for _ in range(3)]
    taken = [each for _ in jobs for each in await worker.take()]
    for each in taken:
        await api("PUT", f"/v1/jobs/{each.job_id}/fail", {"attempt": 1, "error": "no"})
    clone = (await api("POST", f"/v1/jobs/{jobs[0]}/clone")).json
    assert clone["placement"] is None
    clone = (await api("POST", f"/v1/jobs/{jobs[0]}/clone", {"release": "5d3e"})).json
    assert clone["placement"]["requires"] == {RELEASE_LABEL: "5d3e"}
    again = (await api("POST", f"/v1/jobs/{jobs[0]}/retry")).json
    assert (again["status"], again["placement"]) == ("pending", None)
    again = (await api("POST", f"/v1/jobs/{jobs[1]}/retry", {"release": "5d3e"})).json
    assert again["placement"]["requires"] == {RELEASE_LABEL: "5d3e"}
    await api("POST", "/v1/dlq/replay", {"all": True})
    assert (await api.get(f"/v1/jobs/{jobs[2]}"))["placement"] is None


@pytest.mark.parametrize(
    "fields",
    [
        {"release": "same"},
        {"release": " a"},
        {"release": ""},
        {"release": "a", "schedule": "* * * * *"},
    ],
)
async def test_an_invalid_release_is_refused(api: Api, fields: dict[str, str]) -> None:
    refused = await api("POST", "/v1/jobs", {"name": "t", **fields})
    assert (refused.status, refused.code) == (422, "validation")


async def test_releases_are_shown_with_their_workers_and_what_waits(api: Api) -> None:
    _, old = await api.worker(slots=2, labels=OLD), await api.worker(slots=3, labels=OLD)
    await api.worker(slots=1, queues=("other",))
    running = await api.submit(release="3a1b")
    assert [str(each.job_id) for each in await old.take()] == [running]
    for _ in range(2):
        await api.submit(release="4f2c")
    shown = (await api.get("/v1/workers/releases"))["items"]
    assert [[*each.values()] for each in shown] == [
        ["4f2c", 0, 0, 0, 0, 2], [None, 1, 0, 1, 0, 0], ["3a1b", 2, 0, 5, 1, 0],
    ]  # fmt: skip
