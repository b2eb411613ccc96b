"""The public import path of `quorate.contrib.tables`."""

from typing import TYPE_CHECKING

from quorate import aliases as _aliases

if TYPE_CHECKING:
    from quorate.contrib.tables import *  # noqa: F403

_aliases.redirect(__name__)
