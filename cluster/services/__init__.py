"""The rules of a node, by subject: what a request may do, and which commands it becomes.

A route in `cluster.api` decodes a request, calls one function here, and renders its result. A
service gets the node's parts (`NodeParts`) and typed values. It returns a value, or raises
`ProblemError`. `.importlinter` lists the subjects in order, and each imports only those below it.

Invariants: a service knows no HTTP request, response or status code. It changes the replicated
state only by proposing commands.
"""
