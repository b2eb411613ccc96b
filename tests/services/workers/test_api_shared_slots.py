"""Tests that jobs which share a slot pay only for their share, however late their results come."""

from api_fakes import Api
from worker_stream_link import linked

PRICE = {"price": "3600/h"}  # a second of the worker costs one
TOOK_MS, LAG_MS = 1_000, 5_000


async def micros(api: Api, ids: list[int]) -> list[int]:
    return [(await api.get(f"/v1/jobs/{job_id}"))["cost"]["micros"] for job_id in ids]


async def test_the_transit_time_of_results_is_not_charged(api: Api) -> None:
    ids = [int(await api.submit()) for _ in range(4)]
    async with linked(api) as link:
        await link.register(slots=1, labels=PRICE)
        await link.send("credit", 4)
        await link.next()
        api.node.wall.advance(TOOK_MS + LAG_MS)
        shared = [[i, 1, 0, 0, TOOK_MS * 3 // 4, TOOK_MS] for i in ids[:3]]
        waited = [ids[3], 1, 0, 0, TOOK_MS]  # waited for other jobs, then got a slot again
        await link.send("measured", [*shared, waited])
        await link.send("done", 1, [[i, 1] for i in ids])
        assert await link.next() == ["ack", 1, []]
    assert await micros(api, ids) == [250_000] * 3 + [LAG_MS * 1_000]


async def test_time_behind_earlier_log_entries_is_not_charged(api: Api) -> None:
    ids = [int(await api.submit()) for _ in range(3)]
    async with linked(api) as link:
        await link.register(slots=1, labels=PRICE)
        await link.send("credit", 3)
        await link.next()
        api.node.wall.advance(TOOK_MS)
        await link.send("measured", [[i, 1, 0, 0, TOOK_MS * 3 // 4, TOOK_MS] for i in ids])
        for number, job_id in enumerate(ids, 1):
            await link.send("done", number, [[job_id, 1]])
            assert await link.next() == ["ack", number, []]
            api.node.wall.advance(TOOK_MS)
    assert await micros(api, ids) == [250_000] * 3


async def test_transit_time_is_not_charged_over_plain_http(api: Api) -> None:
    worker = await api.worker(1, labels=PRICE)
    job_id = int(await api.submit())
    await worker.take()
    api.node.wall.advance(TOOK_MS + LAG_MS)
    body = {"attempt": 1, "slotless_seconds": 0.75, "took_seconds": 1}
    assert (await api("PUT", f"/v1/jobs/{job_id}/complete", body)).status == 204
    assert await micros(api, [job_id]) == [250_000]
