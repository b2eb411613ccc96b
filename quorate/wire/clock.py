"""Request and response types for the cluster's time and the nodes' clocks."""

from typing import Annotated, ClassVar

from .base import Answer, Request, Time, choice


class PeerClockView(Answer):
    """Another member's clock, as the responding node sees it. `skew_seconds` is how far it is
    ahead."""

    id: str
    skew_seconds: float = 0.0
    round_trip_ms: int = 0
    age_seconds: float = 0.0
    refused: bool = False
    version: str = ""
    releases: str = ""


class ClockView(Answer):
    """A node's clock. `now` is the time that the node uses, which is its wall clock unless that
    is `refused`. `standing` is majority (the clocks agree), alone (no other clock to compare),
    unconfirmed (no majority agrees), refused, or accepted (by an operator, against the
    majority)."""

    COMPONENT: ClassVar[str] = "ClockStatusAnswer"

    node_id: str
    standing: Annotated[str, choice("majority", "alone", "unconfirmed", "refused", "accepted")] = ""
    refused: bool = False
    wall: Time | None = None
    now: Time | None = None
    replicated: Time | None = None
    off_seconds: float = 0.0
    bound_seconds: float = 0.0
    replicated_ahead_seconds: float = 0.0
    version: str = ""
    releases: str = ""
    peers: list[PeerClockView] = []
    warnings: list[str] = []


class ClockCorrectionRequest(Request):
    """Sets the cluster's time back. With `dry_run`, only reports what would change."""

    dry_run: bool = False


class ClockCorrectionView(Answer):
    """The result of setting the cluster's time back from `before` to `after`, the leader's wall
    clock.

    `corrected` is false after a dry run, or if the time was ahead by at most `clock_jump_seconds`.
    `wrong_since` is when the time went wrong, if known. `schedules` counts the schedules replanned
    from then, `jobs_waiting_again` the jobs that were due only because of the wrong time, and
    `jobs_moved` the jobs that keep their remaining delay.
    """

    before: Time | None = None
    after: Time | None = None
    ahead_seconds: float = 0.0
    wrong_since: Time | None = None
    schedules: int = 0
    jobs_waiting_again: int = 0
    jobs_moved: int = 0
    corrected: bool = False
    dry_run: bool = False
