"""Makes the paths of key and certificate files absolute.

A client is created again after a fork, when a daemon may have changed its working directory.
"""

import os
from pathlib import Path

from ...wire.parsing.env_value_cleanup import strip_quotes

_first_found: dict[str, str] = {}  # Absolute paths, by the value of their variable.


def absolute_path(file: str | os.PathLike[str] | None) -> str | None:
    """Resolves `~` and the current working directory, but no symbolic link."""
    return str(Path(file).expanduser().absolute()) if file else None


def path_in_variable(name: str) -> str | None:
    """Returns the path in an environment variable. A relative path keeps naming the file that this
    process first found there."""
    if not (value := strip_quotes(os.environ.get(name, ""))):
        return None
    value = str(Path(value).expanduser())
    if value not in _first_found or not os.access(_first_found[value], os.F_OK):
        _first_found[value] = str(Path(value).absolute())
    return _first_found[value]
