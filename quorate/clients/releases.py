"""The release of the user's code that this process runs, by which jobs find workers of the same.

It is what was said when the process was started, and never looked up in a folder: after `git pull`
a commit is not that of the code that was loaded before.
"""

from __future__ import annotations

import logging
import os

from ..wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ..wire.parsing.labels import is_label
from ..wire.parsing.releases import ANY, SAME
from ..wire.parsing.variables import bare

# Some platforms tell all processes of a deploy from which commit they are.
VARIABLES = (
    "QUORATE_RELEASE",
    "HEROKU_SLUG_COMMIT",
    "RENDER_GIT_COMMIT",
    "RAILWAY_GIT_COMMIT_SHA",
)

logger = logging.getLogger("quorate")
_told = set[str]()  # tasks


def own_release() -> str:
    """ "" if nobody has said it."""
    return next(filter(None, (bare(os.environ.get(name, "")) for name in VARIABLES)), "")


def meant_release(asked: str, task: str) -> str:
    """What a job of this task asks for by `release=`; "" for any."""
    if asked != SAME:
        return "" if asked == ANY else asked
    own = own_release()
    if not own and task not in _told:
        _told.add(task)
        logger.warning(
            "task %s wants workers of the same release, but this process knows none and takes any: "
            "set QUORATE_RELEASE for it, and for workers",
            task,
        )
    return own


def known_release(asked: str) -> str:
    """What a person asks for by `release=`, who would not notice that it is any. Raises
    ValueError."""
    if asked != SAME:
        return require_release(asked)
    if not (own := own_release()):
        raise ValueError("release: this process knows none: set QUORATE_RELEASE, or name it")
    return own


def require_release(name: str) -> str:
    """Raises ValueError for what can be none."""
    if not isinstance(name, str) or not 0 < len(name) <= LABEL_CHARACTERS_MAX or not is_label(name):
        raise ValueError(f"release {name!r}: write a commit or a version, as 4f2c")
    return name
