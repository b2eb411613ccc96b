"""The HTTP machinery that all routes share: connections, body decoding, forwarding to the leader,
read consistency and TLS.

The `Acceptor` starts every connection as a `FastConnection`, which serves simple submissions and
waits with a minimal parser. Any other request moves the connection to the "ordinary server"
(aiohttp), as a `TimeoutConnection`.

Invariants: a request gets the same response on either kind of connection. A write that may have
reached the leader is never forwarded twice. Large bodies are decoded in slices, so they do not
block the event loop.
"""
