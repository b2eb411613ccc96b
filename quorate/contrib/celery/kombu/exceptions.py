"""What programs catch around `delay`, where kombu is not installed."""

from ..exceptions import EncodeError, OperationalError

__all__ = ["EncodeError", "OperationalError"]
