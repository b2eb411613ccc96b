"""Incarnation ids, which distinguish unrelated logs that share a cluster id.

A backup can be restored twice, and a cluster can be restarted with empty folders. The members,
secret and cluster id are then the same as before, but the log is different. The first leader
therefore generates a random incarnation id and replicates it in the log. A folder that has never
had a leader accepts any incarnation. Folders of different incarnations reject each other.

A leader may fail before its id is committed, and the next leader then generates another. An id
counts only once it is known to be committed. No leader accepts proposals before that, so any later
entry in a log proves the commit, even after a restart.

Leaders and candidates send the id in their log. A node with a committed id follows no other
incarnation. A node without one discards whatever its leader's log lacks (see
`replication/follower_appends.py`).
"""

from cluster.consensus.pysyncobj_patches import random_bytes

INCARNATION_BYTES = 8
UNNAMED_INCARNATION = (
    "-"  # Reported by a folder whose leaders ran an earlier release without incarnation ids.
)
OTHER_INCARNATION = "other_life"


def new_incarnation_id() -> str:
    return random_bytes(INCARNATION_BYTES).hex()


def is_incarnation_id(incarnation: str | None) -> bool:
    return incarnation not in (None, "", UNNAMED_INCARNATION)


def are_different_incarnations(own: str, theirs: str | None, *, is_bound: bool) -> bool:
    """Return whether two data folders belong to different incarnations.

    `theirs` is None if the peer runs an earlier release. An UNNAMED folder belongs to this
    incarnation if the membership lists it (`is_bound`), because it was offline when the id was
    set.
    """
    if not is_incarnation_id(own) or not theirs:
        return False
    return not is_bound if theirs == UNNAMED_INCARNATION else theirs != own
