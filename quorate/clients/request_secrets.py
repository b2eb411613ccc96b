"""Refuses a request that would store a secret of the job that sends it."""

import re
from collections.abc import Iterable
from urllib.parse import unquote

from msgspec import json

from .job_tenant import NAMED_PARENTS, calling_job

# These routes exist to take credentials, and never show them again.
_takes_credentials = re.compile(r"/v1/(secrets|hooks|channels|checkins|sign-on)(/|$)").match


def refuse_secrets(texts: Iterable[bytes], noun: str = "request") -> None:
    """Raises PayloadInvalid if one of these JSON texts contains a secret of the calling job."""
    if (secrets := getattr(calling_job(), "_secrets", None)) is not None:
        for text in texts:
            secrets.refuse(text, noun)


def refuse_secrets_in_request(path: str, body: bytes | None) -> None:
    """Checks a write. In a request that several jobs share, each has checked its own part."""
    if getattr(calling_job(), "_secrets", None) is None:
        return
    if NAMED_PARENTS.get() is None and not _takes_credentials(path):
        refuse_secrets([body or b"null"])
        refuse_secrets([json.encode(unquote(path))], noun="name in the request")
