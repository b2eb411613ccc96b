"""A worker's metrics. The code is in `quorate.contrib.integrations.prometheus`."""

from quorate.contrib.integrations.prometheus import instrument

__all__ = ["instrument"]
