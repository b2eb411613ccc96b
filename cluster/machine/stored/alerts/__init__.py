"""The replicated state of alerting.

An `Alert` is a rule that the leader evaluates. An `Incident` is a period in which the rule's
condition holds. A `Channel` is a destination for notifications. Invariant: the log entry that
changes an incident also creates its notification jobs, so a failover does not duplicate them.
"""
