"""Derives trace and span ids from the cluster, the job and the attempt, so that every process
computes the same ids."""

from collections.abc import Iterable
from hashlib import blake2b

JOB_SPAN = "job"  # the span of the whole job


def trace_seed_of(cluster_id: str) -> str:
    """Derives the seed of trace ids from the cluster's id, so that equal job ids in different
    clusters get different trace ids."""
    return blake2b(cluster_id.encode(), digest_size=8).hexdigest()


def trace_id(seed: str, job_id: int) -> str:
    return blake2b(f"{seed}/{job_id}".encode(), digest_size=16).hexdigest()


def span_id(seed: str, job_id: int, part: str | int) -> str:
    """Returns the id of a span. `part` is an attempt number, JOB, or another part of the job."""
    return blake2b(f"{seed}/{job_id}/{part}".encode(), digest_size=8).hexdigest()


SPREAD, ALL = 0x9E3779B1, 1 << 32  # Multiplicative hashing scatters consecutive ids.


def is_sampled(job_id: int, below: int) -> bool:
    """Returns whether trace sampling selects this job, regardless of its outcome. The sampling rate
    is `below` / ALL."""
    return job_id * SPREAD % ALL < below


def traceparent(seed: str, job_id: int, attempt: int, below: int = ALL) -> str:
    """Returns the W3C `traceparent` of an attempt, including the sampled flag."""
    flags = "01" if is_sampled(job_id, below) else "00"
    return f"00-{trace_id(seed, job_id)}-{span_id(seed, job_id, attempt)}-{flags}"


# A worker capability. A node that exports traces replies with its seed and sampling threshold.
TRACES, PART = "traces", "traces_below"


def to_capabilities(seed: str, below: int) -> list[str]:
    return [f"{TRACES}={seed}", f"{PART}={below}"]


def from_capabilities(speaks: Iterable[str]) -> tuple[str, int]:
    """Parses the seed and threshold from a node's capabilities. The seed is empty without
    tracing."""
    values = dict(each.split("=", 1) for each in speaks if "=" in each)
    return values.get(TRACES, ""), int(values.get(PART, ALL))
