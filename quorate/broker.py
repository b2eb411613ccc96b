"""The public import path of `quorate.contrib.broker`."""

from typing import TYPE_CHECKING

from quorate import aliases as _aliases

if TYPE_CHECKING:
    from quorate.contrib.broker import *  # noqa: F403

_aliases.redirect(__name__)
