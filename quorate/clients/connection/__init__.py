"""The parts below `Transport`: node addresses, credentials, connections and retry times.

`NodeAddresses` chooses a node. `LoopConnections` holds the connections of an event loop, and
`SocketPool` those of blocking calls. `NotConnectedError` means that nothing was sent, whereas after
`AnswerLostError` the node may have received the request.

Invariant: the blocking client runs the async client's coroutines without an event loop. Code that a
blocking call can reach must therefore wait only through the transport or `sync_async_bridge`, or
await `switch_to_loop()` before it uses asyncio.
"""
