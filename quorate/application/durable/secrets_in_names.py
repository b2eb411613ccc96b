"""Stops a function that would store a secret of the job in the name of a call or an event."""

from ...clients.texts.log_masking import mask_text
from ...errors import PayloadInvalid
lazy from ..attempts.job_secrets import JobSecrets
lazy from .attempt_status import AttemptStatus
lazy from .open_call import OpenCall
lazy from .step_journal import StepJournal


async def stop_for_secret_name(
    secrets: JobSecrets, journal: StepJournal, status: AttemptStatus, call: OpenCall, text: bytes
) -> None:
    """Stops the job if the JSON of a call's name or events contains a secret, unless the call is
    saved already."""
    if call.key in journal.saved or call.key in journal.opened:
        return
    try:
        secrets.refuse(text, "name", PayloadInvalid)
    except PayloadInvalid:
        await status.stop_after_running_steps(
            f"The name {mask_text(text.decode())} contains a secret of this job, and would be "
            "stored. Leave the secret out of the name, and the job continues."
        )
