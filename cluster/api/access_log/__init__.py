"""The optional access log: one JSON line for each HTTP request that reaches this node.

`fast_connections.logged_connections` has subclasses of the two kinds of connection, which the
acceptor uses only while the log is on. They report to `entries`, which decides what a line says.
`log_file` writes the lines.

Invariant: no line contains a raw path, a query, a credential or a payload. A path can hold a
secret, so a line has the route's pattern and only those parameters that name an object.
"""
