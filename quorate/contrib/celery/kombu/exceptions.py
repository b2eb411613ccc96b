"""The exceptions that programs catch around `delay`, for when kombu is not installed."""

from ..exceptions import EncodeError, OperationalError

__all__ = ["EncodeError", "OperationalError"]
