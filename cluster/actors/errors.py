"""The errors of the proposer and the worker registry. The API maps each to an HTTP status."""


class NotLeader(Exception):
    """This node is not the leader, and nothing was changed. `leader_http` is None if the leader is
    unknown."""

    def __init__(self, leader_http: str | None) -> None:
        super().__init__(f"not the leader; leader: {leader_http}")
        self.leader_http = leader_http


class Overloaded(Exception):
    """The node has too much pending work, and nothing was changed. Retry after `retry_after_s`."""

    def __init__(self, reason: str, retry_after_s: int = 1) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s


class DiskFull(Overloaded):
    """The disk of the leader, or the disks of a majority, are full. Nothing was changed."""


class NoRoom(Overloaded):
    """The leader has no memory or disk for more state, and nothing was changed. `code` is the
    API's error code. `large_queue` is a queue of the request that holds much of that state."""

    def __init__(self, code: str, reason: str, large_queue: str) -> None:
        super().__init__(reason)
        self.code = code
        self.large_queue = large_queue


class OutcomeUnknown(Exception):
    """The proposal may or may not commit; retry with the same idempotency key."""


class LevelTooLow(Exception):
    """The command needs a higher feature level than the cluster has. Nothing was changed."""

    def __init__(self, command: str, needed: int, level: int) -> None:
        self.remedy = (
            f"needs feature level {needed}, the cluster is at {level}: install a release "
            "that supports this level on all nodes, then run `quorate cluster upgrade`"
        )
        super().__init__(f"{command} {self.remedy}")
