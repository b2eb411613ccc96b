"""Workflows, which are DAGs of jobs.

`validate_and_plan_steps` flattens sub-workflows into one graph. It validates that graph and sorts
it topologically, so the state machine receives only acyclic graphs in dependency order.
"""
