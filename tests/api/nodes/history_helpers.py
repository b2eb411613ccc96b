"""Finishes jobs on scripted nodes, and lets the nodes fetch them from each other."""

import asyncio

from api_fakes import Api

from cluster.actors.history.gap_fetcher import HistoryGapFetcher
from cluster.api.nodes.peer_history_client import PeerHistoryClient


async def finish(api: Api, count: int) -> int:
    """Completes `count` jobs, flushes them to the history, and returns the applied log index."""
    ids = [int(await api.submit(payload=n)) for n in range(count)]
    worker = await api.worker()
    taken: set[int] = set()
    while taken < set(ids):
        jobs = await worker.take()
        taken |= {job.job_id for job in jobs}
        given, attempts = [job.job_id for job in jobs], [job.attempt for job in jobs]
        await api.node.registry.complete(worker.id, given, attempts, None, None)
    index = api.node.raft.applied_index
    await api.node.history.flushed(index)
    return index


def knows(follower: Api, leader: Api) -> None:
    """Gives the follower the leader's state without history, as installing a snapshot does."""
    node = follower.node
    node.raft.state = leader.node.raft.state
    node.log.applied_index = leader.node.raft.applied_index
    node.log.add_peer("a", leader.url)
    node.history.skip_to(node.raft.applied_index, node.raft.state.now_ms)


async def fetched(follower: Api, source: PeerHistoryClient) -> HistoryGapFetcher:
    """Runs the follower's fetcher until its history is complete, and returns the fetcher."""
    node = follower.node
    raft = node.parts.raft
    fetcher = node.parts.fetcher = HistoryGapFetcher(raft, node.history, source, None, 1e9)
    task = asyncio.create_task(fetcher.run())
    async with asyncio.timeout(20):
        while not node.history.is_complete:  # noqa: ASYNC110  (nobody signals it)
            await asyncio.sleep(0.01)
    task.cancel()
    return fetcher
