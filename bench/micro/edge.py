"""Microbenchmarks of decoding a batch request and grouping its jobs for one command."""

from pathlib import Path

from bench.harness import batch_body
from bench.micro.replay import BATCH, NOW_MS, PAYLOAD
from bench.micro.timing import Step, Work
from cluster.api.jobs.batch_body import DecodedBatch, decode_batch
from cluster.machine.base.yielding_generators import run_to_end
from cluster.services.jobs.request_to_job_groups import group_jobs
from cluster.settings import Settings
from quorate.wire.bulk_operations import COMPACT_BATCH_PREFIX

NAMES = [f"noop{n}" for n in range(BATCH)]


def steps(jobs: int, folder: Path) -> list[Step]:
    return [
        Step("decode a batch of JSON", jobs, lambda: _decoding(jobs)),
        Step("group it by what jobs have in common", jobs, lambda: _grouping(jobs, ["noop"])),
        Step("read and group one that says that once", jobs, lambda: _reading_alike(jobs)),
        Step("group it where no job is like another", jobs, lambda: _grouping(jobs, NAMES)),
    ]


def _decoding(jobs: int) -> Work:
    body = batch_body(BATCH, "noop")
    return lambda: [_decode(body) for _ in range(jobs // BATCH)]


def _reading_alike(jobs: int) -> Work:
    payloads, settings = b",".join([PAYLOAD] * BATCH), Settings()
    body = b'%b{"name":"noop"},"payloads":[%b]}' % (COMPACT_BATCH_PREFIX, payloads)
    return lambda: [
        run_to_end(group_jobs(_decode(body), NOW_MS, settings)) for _ in range(jobs // BATCH)
    ]


def _grouping(jobs: int, names: list[str]) -> Work:
    """Prepare the grouping of batches whose jobs are spread evenly over these task names."""
    bodies, settings = [batch_body(BATCH // len(names), name) for name in names], Settings()
    batches = [[item for body in bodies for item in _decode(body)] for _ in range(jobs // BATCH)]
    return lambda: [run_to_end(group_jobs(items, NOW_MS, settings)) for items in batches]


def _decode(body: bytes) -> DecodedBatch:
    return run_to_end(decode_batch(body, "application/json", len(body)))[0]
