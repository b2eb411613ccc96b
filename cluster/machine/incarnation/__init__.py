"""Starts a new incarnation of a cluster after a restore from backup.

The restored cluster must not reuse ids, versions or fencing tokens that the old cluster issued
after the backup. `counter_values_after_restore` chooses the new starting values on the leader, and
`advance_ids_and_tokens` applies them.
"""
