"""Real nodes in several regions: the acceptance scenarios of a standby, and a random campaign."""

# Before aiohttp, which would otherwise read the trusted CAs before this run has created its own.
from quorate.system import lazy_ca_loading  # noqa: F401
