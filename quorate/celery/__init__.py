"""The public import path of `quorate.contrib.celery`."""

from typing import TYPE_CHECKING

from quorate import aliases as _aliases

if TYPE_CHECKING:
    from quorate.contrib.celery import *  # noqa: F403

_aliases.redirect(__name__)
