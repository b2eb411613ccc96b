"""Tests that a worker gets the next step of a chain in the log entry that completes the last."""

from api_fakes import Api
from worker_stream_link import linked


async def test_the_next_step_comes_before_the_acknowledgement_of_the_last(api: Api) -> None:
    steps = [{"id": f"s{n}", "name": "t", "after": [f"s{n - 1}"] if n else []} for n in range(3)]
    assert (await api("POST", "/v1/workflows", {"name": "chain", "steps": steps})).status == 201
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        kind, jobs = await link.next()
        for number in range(2):
            before = api.node.proposer.batches_total
            await link.send("done", number, [[jobs[0][0], 1]], 1)
            kind, jobs = await link.next()
            assert (kind, len(jobs)) == ("jobs", 1)
            assert await link.next() == ["ack", number, []]
            assert api.node.proposer.batches_total == before + 1
