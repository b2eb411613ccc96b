"""Serves the most frequent requests without aiohttp.

The `Acceptor` starts every connection as a `FastConnection`, which serves simple submissions and
waits with a minimal parser. Any other request moves the connection to the "ordinary server"
(aiohttp), as a `TimeoutConnection`.

Invariant: a request gets the same response on either kind of connection.
"""
