"""Lets a restored error match exception classes that a library generates at run time.

Such a class cannot be imported by its name, and may exist several times: botocore generates
`client.exceptions.NoSuchKey` for each session. The restored error inherits from all of them.
"""

from contextlib import suppress
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from .exception_field_encoding import place_of

# Botocore generates its classes on first use. In a replay that is the `except` clause, which runs
# after the error was restored.
LAZY_BASES = frozenset({"botocore.exceptions:ClientError"})

_places = WeakKeyDictionary[type, str]()  # the class that each stand-in replaces


def inherit_generated(stand_in: type, place: str, base: Any) -> None:
    """Adds the subclasses of `base` that are named `place` to the bases of `stand_in`."""
    if place_of(base) in LAZY_BASES:
        _places[stand_in] = place
        _watch_subclasses(base)
    _inherit(stand_in, [each for each in base.__subclasses__() if place_of(each) == place])


def _inherit(stand_in: type, classes: list[type]) -> None:
    first, *others = stand_in.__bases__
    with suppress(TypeError):  # The classes cannot be combined.
        stand_in.__bases__ = (first, *classes, *others)


@cache
def _watch_subclasses(base: Any) -> None:
    def on_subclass(generated: Any, /, **options: Any) -> None:
        super(base, generated).__init_subclass__(**options)
        for reference in _places.keyrefs():  # a copy, because this may run in any thread
            if (stand_in := reference()) and _places[stand_in] == place_of(generated):
                _inherit(stand_in, [generated])

    base.__init_subclass__ = classmethod(on_subclass)
