"""/v1/checkins: work that runs elsewhere and tells when it has run."""

from __future__ import annotations

from ...wire.checkins import CheckinRequest, CheckinView
from .base import Named


class Checkins(Named[CheckinView]):
    """What stays away, fails or runs too long is seen here, and told by alerts on `checkins`."""

    path, view, request = "checkins", CheckinView, CheckinRequest
