"""/v1/workflows and /v1/events: workflows (DAGs of jobs), and the events that steps wait for.

`flatten_nested_workflows` flattens sub-workflows into one graph. `validate_and_plan_steps`
validates that graph and sorts it topologically, so the state machine receives only acyclic graphs
in dependency order.
"""
