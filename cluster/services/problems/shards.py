"""Finds the unfinished jobs whose value belongs to another cell."""

from collections import Counter

from cluster.actors.node_parts import NodeParts
from cluster.services.jobs.shard_placement import Shards
from cluster.services.problems.finding import Finding, Findings, counted, pending_jobs
from quorate.wire.shard_rules import SHARDED

ITEMS_PER_STEP = 500


def misplaced_jobs(node: NodeParts) -> Findings:
    shards = Shards.of(node)
    if shards is None or shards.map.cells == (shards.own_cell,):
        return
    tables = node.raft.state.tables
    foreign_values = set[str]()
    for count, value in enumerate(tables.job_keys.values_in_use(shards.key), 1):
        if shards.map.cell_of(value) != shards.own_cell:
            foreign_values.add(value)
        if count % ITEMS_PER_STEP == 0:
            yield None
    by_lane = Counter[tuple[str, str]]()
    examples = dict[tuple[str, str], int]()
    for count, job_id in enumerate([*tables.job_keys.jobs] if foreign_values else (), 1):
        is_foreign = shards.value_in(tables.job_keys.of(job_id)) in foreign_values
        if is_foreign and (job := tables.jobs.find(job_id)) is not None:
            by_lane[job.spec_row.lane] += 1
            examples.setdefault(job.spec_row.lane, job_id)
        if count % ITEMS_PER_STEP == 0:
            yield None
    for (queue, task), jobs in by_lane.items():
        if shards.placement_of(task, queue) != SHARDED:
            continue
        facts = {
            "jobs": counted(jobs, "unfinished job"),
            "key": shards.key,
            "job": str(examples[queue, task]),
        }
        link = pending_jobs(queue, task)
        yield Finding("misplaced_jobs", (queue, task), task, facts, link, queues=(queue,))
