"""`client.rules`: rules that start jobs when events arrive."""

from __future__ import annotations

from ...wire.event_rules import RuleRequest, RuleView
from .base import CrudResource


class EventRules(CrudResource[RuleView]):
    """Manages event rules. An event starts one job for each rule that matches it."""

    path, view, request = "rules", RuleView, RuleRequest
