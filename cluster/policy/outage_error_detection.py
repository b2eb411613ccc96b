"""Classifies errors that indicate an outage of a service that the job calls, not a bug in the job.

Workers in any language report the error's type name, so that name decides. The patterns match the
usual HTTP, database and broker clients, and users' errors with similar names.
"""

import re

_WORDS = (
    "connect",  # ConnectionError, ClientConnectorError, ConnectTimeout, ServerDisconnectedError
    "timeout",
    "timedout",
    "unavailable",
    "unreachable",
    "outage",
    "gateway",
    "brokenpipe",
    "remoteprotocol",  # from httpx: the server has closed the connection
    "ratelimit",
    "toomanyrequests",
    "overloaded",
    "internalserver",
    "operationalerror",  # from Python's DB-API
    "httpfailed",  # from the built-in task http: no response, 429 or 5xx
)
_OUTAGE = re.compile("|".join(_WORDS), re.IGNORECASE)


def is_outage_error(error_type: str) -> bool:
    if error_type == "ResultTimeout":  # The SDK's wait for another job has ended.
        return False
    return _OUTAGE.search(error_type.replace("_", "")) is not None
