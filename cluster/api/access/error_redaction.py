"""Hides error messages from keys that may not see payloads.

An error message can quote a job's arguments or output, so such a key sees only the error's type.
Operators are exempt, because they must find the cause of a failure.
"""

from __future__ import annotations

from cluster.api.access.principals import WHO


def sees_errors() -> bool:
    who = WHO.get()
    return who.sees_payloads or "operate" in who.rights


def shown_error(text: str) -> str:
    """Returns the error message, or "" if the caller may not see it."""
    return text if sees_errors() else ""


def shown_cause(text: str) -> str:
    """Removes the error message from a reason if the caller may not see it. For example, `step a
    failed: OSError: no photo 7` becomes `step a failed: OSError`."""
    if sees_errors():
        return text
    what, failed, why = text.partition(" failed: ")
    if not failed:
        return text.partition(": ")[0]
    kind, colon, _ = why.partition(": ")
    return f"{what} failed: {kind}" if colon else f"{what} failed"
