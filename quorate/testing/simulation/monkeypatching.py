"""Temporarily replaces attributes of modules and classes."""

from contextlib import ExitStack
from typing import Any


def patch_attribute(stack: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Sets an attribute, and restores it when `stack` closes."""
    if name in vars(owner):
        stack.callback(setattr, owner, name, vars(owner)[name])
    else:
        stack.callback(delattr, owner, name)
    setattr(owner, name, value)
