"""Records who created a job or schedule, in a hidden tag that users cannot write."""

from __future__ import annotations

from cluster.machine.shared_value_types import JobSpec

MARK_START = "\x1e"  # users' tags have only printable characters
MARK = f"{MARK_START}by="


def split_tags(spec: JobSpec) -> tuple[tuple[str, ...], str | None]:
    """Return a spec's tags without the creator tag, and the creator. The creator tag need not be
    last, because a workflow appends its own tags."""
    tags = spec.tags
    for at in range(len(tags) - 1, -1, -1):
        if tags[at].startswith(MARK):
            return tags[:at] + tags[at + 1 :], tags[at].removeprefix(MARK)
    return tags, None
