"""Judges the previews of repairs by the provider's ledger.

* A repair does what its preview said. A kept charge is not sent again, a charge with its old key is
  no new charge, and a charge with a new key is one.
* If the code has gone on after a charge, and the provider makes another without a refund between
  them, a preview has asked for a confirmation first.
"""

from collections.abc import Collection
from typing import Any

from tests.quorate.durable.payment_code import CHARGE
from tests.quorate.durable.payment_ledger import (
    Entry,
    Previewed,
    Reached,
    Refunded,
    Requested,
    Tried,
)


def claim_of(
    preview: dict[str, Any], job_id: str, names: Collection[str], *, has_own_key: bool = False
) -> Previewed:
    """Returns what a preview says about the charge, which has one of these names. With
    `has_own_key`, the provider does not get the step's key."""
    rows = [each for each in preview["work"] if each["job_id"] == job_id and each["name"] in names]
    actions = {each["action"] for each in rows}
    action = actions.pop() if len(actions) == 1 else ""
    marks = {mark for each in rows or preview["work"] for mark in each["marks"]}
    is_marked = preview["needs_confirmation"] and (has_own_key or bool(marks))
    may_change_name = "path_may_change" in marks and len(names) > 1
    if may_change_name or (has_own_key and action != "kept"):
        action = ""
    return Previewed(action, is_marked, key_may_change="key_may_change" in marks)


def preview_faults(record: list[Entry]) -> list[str]:
    faults = []
    claim = ""
    is_marked = False  # since the last try
    last_charge = 0
    is_recorded = False
    for entry in record:
        match entry:
            case Requested(cancels=False):
                claim = ""
            case Previewed():
                claim = entry.action
                is_marked |= entry.is_marked
            case Reached(place, True) if place == CHARGE:
                is_recorded = last_charge > 0
            case Refunded(charge) if charge == last_charge:
                last_charge = -charge
                is_recorded = False
            case Tried(charge, _):
                is_new = charge != abs(last_charge)
                outcome = "new_key" if is_new else "old_key"
                if last_charge and claim not in ("", outcome):
                    faults.append(f"sent with {outcome}, although its preview said {claim}")
                if is_new and is_recorded and not is_marked:
                    faults.append("charged again without a mark")
                claim = ""
                is_marked = False
                is_recorded = is_recorded and not is_new
                last_charge = charge
    return faults
