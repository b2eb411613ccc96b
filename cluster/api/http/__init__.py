"""The HTTP machinery that all routes share: their declaration, errors, connections, forwarding to
the leader, read consistency and TLS.

Invariants: a write that may have reached the leader is never forwarded twice. Large bodies are
decoded in slices, so they do not block the event loop.
"""
