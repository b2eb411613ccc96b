"""/v1/workflows and /v1/events: workflows (DAGs of jobs), and the events that steps wait for.

`nested` flattens sub-workflows into one graph. `intake` validates that graph and sorts it
topologically, so the state machine receives only acyclic graphs in dependency order.
"""
