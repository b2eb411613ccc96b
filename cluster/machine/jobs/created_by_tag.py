"""Records who created a job or schedule, in a hidden tag that users cannot write."""

from __future__ import annotations

from cluster.machine.shared_value_types import JobSpec

HIDDEN_TAG_START = "\x1e"  # users' tags have only printable characters
CREATOR_TAG_PREFIX = f"{HIDDEN_TAG_START}by="


def split_tags(spec: JobSpec) -> tuple[tuple[str, ...], str | None]:
    """Return a spec's tags without the creator tag, and the creator. The creator tag need not be
    last, because a workflow appends its own tags."""
    tags = spec.tags
    for index in range(len(tags) - 1, -1, -1):
        if tags[index].startswith(CREATOR_TAG_PREFIX):
            return tags[:index] + tags[index + 1 :], tags[index].removeprefix(CREATOR_TAG_PREFIX)
    return tags, None
