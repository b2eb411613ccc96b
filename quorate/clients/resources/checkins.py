"""`client.checkins`: heartbeat monitors for work that runs outside the cluster."""

from ...wire.checkins import CheckinRequest, CheckinView
from .base import CrudResource


class Checkins(CrudResource[CheckinView]):
    """Manages check-ins, which track external runs that are missing, failed or too slow. An alert
    that watches `checkins` sends the notifications."""

    path, view, request = "checkins", CheckinView, CheckinRequest
