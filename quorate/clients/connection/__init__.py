"""The parts below `Transport`: node addresses, credentials, connections and retry times.

`NodeAddresses` chooses a node. `LoopConnections` holds the connections of an event loop, and
`SocketPool` those of blocking calls. `sync_async_bridge` explains how both kinds of client share
one implementation.
"""
