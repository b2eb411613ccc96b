"""`client.rules`: rules that start jobs when events arrive."""

from __future__ import annotations

from ...errors import ValidationError
from ...wire.compatibility import UNMATCHABLE_RULES
from ...wire.event_rules import RuleRequest, RuleView
from ...wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ..current_job import require_known_meaning
from ..strict_mode import warn_or_raise
from .base import CrudResource


class EventRules(CrudResource[RuleView]):
    """Manages event rules. An event starts one job for each rule that matches it."""

    path, view, request = "rules", RuleView, RuleRequest

    async def _put(self, name: str, body: object) -> RuleView:
        event = str(getattr(body, "event", ""))
        if len(event.removesuffix("*")) > LABEL_CHARACTERS_MAX:
            error = ValidationError(
                f"the rule {name} can never start a job, because no event has such a long name: "
                f"use at most {LABEL_CHARACTERS_MAX} characters",
                pointer="/event",
            )
            strict = UNMATCHABLE_RULES.applies_to(self._transport._mode)
            require_known_meaning(f"Only release 0.3.0 refuses the long event of the rule {name}.")
            warn_or_raise(strict, error, once_per=(UNMATCHABLE_RULES, name))
        return await super()._put(name, body)
