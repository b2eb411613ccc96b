"""/v1/workflows and /v1/events: workflows (DAGs of jobs), and the events that steps wait for.

`validate_and_plan_steps` flattens sub-workflows into one graph. It validates that graph and sorts
it topologically, so the state machine receives only acyclic graphs in dependency order.
"""
