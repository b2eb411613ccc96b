"""The leader's duties and each node's background services.

Most of them are actors: an `Actor` is an asyncio task with a bounded mailbox, and a `Supervisor`
restarts it after a crash. A restarted actor rebuilds its data from the replicated state. Actors
change that state only by proposing commands, and never send messages to actors on other nodes.
`NodeParts` is the interface through which the HTTP API uses this package.
"""
