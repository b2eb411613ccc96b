"""Refuses a call or a question that would store a secret of the job."""

from ...clients.texts.log_masking import mask_text
from ...errors import PayloadInvalid
from . import step_names as names
from .child_calls import stop_for_arguments
from .step_names import Name
lazy from .function_attempt import Function


async def refuse_secrets(function: Function, name: Name, text: bytes, noun: str) -> None:
    """Stops the job or raises PayloadInvalid if the JSON contains a secret, as for invalid
    arguments. The replay of a saved wait stores nothing, so it passes."""
    secrets = function.context._secrets
    assert secrets is not None
    try:
        secrets.refuse(text, noun, PayloadInvalid)
    except PayloadInvalid as error:
        await function.read_journal()
        if function.has_saved(name) or names.key_of(name) in function.journal.opened:
            return
        # The name of a question is its wording.
        await stop_for_arguments(function, mask_text(name) if type(name) is str else name, error)
        raise
