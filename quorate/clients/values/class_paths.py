"""Names the class of a saved value, and finds that class again in another process.

A path is `module:Name`. A class of the script that Python was started with has the path
`__main__:Name:module`, with the name under which another process would import that script.
"""

import sys
from enum import Enum
from pathlib import Path
from typing import Any

from ...errors import PayloadInvalid
from ...system.fork_safety import import_module
from .type_structure import is_record

_MAIN = "__main__"


def is_value_class(cls: Any) -> bool:
    """Returns whether this is a record, a named tuple or an enum."""
    if not isinstance(cls, type):
        return False
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    return is_named_tuple or issubclass(cls, Enum) or is_record(cls)


def path_of(cls: type) -> str:
    """Returns "" for a class that was defined in a function."""
    if "<locals>" in cls.__qualname__:
        return ""
    if cls.__module__ in (_MAIN, "__mp_main__"):  # The second is its name in a pool's process.
        return f"{_MAIN}:{cls.__qualname__}:{_script_name()}"
    return f"{cls.__module__}:{cls.__qualname__}"


def find_class(path: str) -> Any:
    """Returns the class, and imports its module if necessary. Raises PayloadInvalid."""
    module, name, *script = path.split(":")
    for found in _modules_named(module, *script):
        for part in name.split("."):
            found = getattr(found, part, None)  # noqa: PLW2901
        if is_value_class(found):
            return found
    raise PayloadInvalid(
        f"the class {module}.{name} no longer exists. Keep that name as an alias of the new class"
    )


def _modules_named(name: str, script: str = "") -> list[Any]:
    """Never imports the running script, which would run it again and define other classes."""
    main = sys.modules.get(_MAIN)
    if name == _MAIN:
        return [main] if script == _script_name() else [sys.modules.get(script), main]
    if name not in sys.modules and name == _script_name():
        return [main]
    try:
        return [import_module(name)]
    except ModuleNotFoundError:
        return []


def _script_name() -> str:
    main = sys.modules.get(_MAIN)
    spec = getattr(main, "__spec__", None)
    return spec.name if spec else Path(getattr(main, "__file__", None) or "").stem
