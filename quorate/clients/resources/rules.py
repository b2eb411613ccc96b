"""/v1/rules: which events start which jobs."""

from __future__ import annotations

from ...wire.event_rules import RuleRequest, RuleView
from .base import Named


class Rules(Named[RuleView]):
    """Each event starts the jobs of all rules that fit it, once."""

    path, view, request = "rules", RuleView, RuleRequest
