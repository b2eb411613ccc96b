"""Gives a class a slot for each attribute that its methods assign.

CPython specializes access to only the first 30 attributes in an instance's dictionary, and looks
the others up by name each time. Use `AutoSlots` for a larger class on the path of every job.
"""

from typing import Any


class AutoSlots(type):
    """A metaclass that derives `__slots__` from the compiler's `__static_attributes__`. Instances
    keep a dictionary for all other names, so `vars` does not list their attributes."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> AutoSlots:
        inherited = {attribute for base in bases for attribute in dir(base)}
        assigned = {*namespace.get("__static_attributes__", ()), "__dict__", "__weakref__"}
        # A name in the class body is a property or a default value, which a slot would replace.
        slots = sorted(assigned - inherited - namespace.keys())
        return super().__new__(cls, name, bases, {**namespace, "__slots__": tuple(slots)})
