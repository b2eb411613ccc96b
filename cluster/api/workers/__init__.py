"""The API for workers: the WebSocket stream, HTTP polling, and the routes that list, drain and
scale workers.

Both protocols only translate messages for the leader's `WorkerRegistry`. Each stream is a
`WorkerConnection` with a `FrameQueue` for outgoing frames and a `ResultCommitter` for results.
"""
