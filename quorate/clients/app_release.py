"""The release (version) of the user's code in this process, which routes jobs to matching workers.

The release comes from the environment, never from a checkout: after `git pull`, the commit on disk
differs from the loaded code.
"""

import logging
import os

from ..wire.parsing.app_release_label import ANY, SAME
from ..wire.parsing.env_value_cleanup import strip_quotes
from ..wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ..wire.parsing.name_validation import is_label

# Some hosting platforms put the deployed commit into a variable.
VARIABLES = (
    "QUORATE_RELEASE",
    "HEROKU_SLUG_COMMIT",
    "RENDER_GIT_COMMIT",
    "RAILWAY_GIT_COMMIT_SHA",
)

logger = logging.getLogger("quorate")
_warned = set[str]()  # The tasks for which a warning was logged.


def own_release() -> str:
    """Returns this process's release, or an empty string if none is set."""
    return next(filter(None, (strip_quotes(os.environ.get(name, "")) for name in VARIABLES)), "")


def resolve_release(asked: str, task: str) -> str:
    """Resolves a job's `release=` option to a release name. An empty string means any release."""
    if asked != SAME:
        return "" if asked == ANY else asked
    release = own_release()
    if not release and task not in _warned:
        _warned.add(task)
        logger.warning(
            "task %s wants workers of the same release, but this process has no release, "
            "so any worker may run it: set QUORATE_RELEASE for this process and for the "
            "workers",
            task,
        )
    return release


def resolve_release_strict(asked: str) -> str:
    """Resolves `release=` for a retry, change or clone. Raises ValueError for "same" if this
    process has no release, instead of silently allowing any."""
    if asked != SAME:
        return require_release(asked)
    if not (release := own_release()):
        raise ValueError(
            "release='same' cannot be used, because this process has no release (the version of "
            "your code): set QUORATE_RELEASE, or name the release"
        )
    return release


def require_release(name: str) -> str:
    """Returns `name` if it is a valid release name, and raises ValueError otherwise."""
    if not isinstance(name, str) or not 0 < len(name) <= LABEL_CHARACTERS_MAX or not is_label(name):
        raise ValueError(
            f"release {name!r} is invalid: write a commit or a version, such as 4f2c, as a string "
            f"of 1 to {LABEL_CHARACTERS_MAX} printable characters without spaces at the ends"
        )
    return name
