"""The header in which a submission names the jobs that make it.

The value is the tag of the jobs' cluster, a space, and a job id: `9f2c41d07be3a655 17`. In a batch
that several jobs share, each run of items has an id and a count: `9f2c41d07be3a655 17*2,18*1`.
A node ignores a malformed value, and the jobs of another cluster.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import groupby

PARENT_HEADER = "X-Quorate-Parent"
PARENT_VARIABLE = "QUORATE_PARENT"  # The header's value, for a job's command or container.
PARENTS = "parents"  # A worker capability. The node replies with its cluster's tag.
RUNS_MAX = 150  # Proxies limit a header to 4 or 8 KiB.

_match_run = re.compile(r"([0-9]{1,18})(?:\*([0-9]{1,4}))?").fullmatch


def tag_in(capabilities: Iterable[str]) -> str:
    prefix = f"{PARENTS}="
    return next((each.removeprefix(prefix) for each in capabilities if each.startswith(prefix)), "")


def parent_environment(context: object) -> dict[str, str]:
    """Returns the variables with which a job's program names that job as the parent."""
    value = getattr(context, "_as_parent", "")
    return {PARENT_VARIABLE: value} if value else {}


def encode_batch(parents: Sequence[str]) -> str:
    """Joins the values for single jobs. Jobs of another cluster than the first one get the id 0."""
    tag = next(filter(None, parents), "").partition(" ")[0]
    if not tag:
        return ""
    ids = (each.partition(" ")[2] if each.startswith(tag) else "0" for each in parents)
    runs = [(job_id, len([*items])) for job_id, items in groupby(ids)]
    if len(runs) == 1:
        return f"{tag} {runs[0][0]}"
    return f"{tag} {','.join(f'{job_id}*{count}' for job_id, count in runs)}"


def decode(text: str, own_tag: str) -> list[int]:
    tag, _, runs = text.partition(" ")
    if tag != own_tag:
        return []
    parents: list[int] = []
    for run in runs.split(",")[:RUNS_MAX]:
        if (found := _match_run(run)) is None:
            return []
        parents += [int(found[1])] * min(int(found[2] or 1), 1_000)
    return parents
