"""Imports the jobs, workflows and messages that a failover lost, as they were stored.

`cluster.recovery` reads them from the old primary's log. They keep their ids, which the new
generation has skipped, and arrive in the order of those ids. So a job arrives after its parent and
its dependencies, and a message arrives after its recipient.

Invariants:

* An item takes effect once. Its *receipt* records which id stands for it in this cluster: its own,
  or that of newer work with the same key, which has *superseded* it.
* A refused item changes nothing and gets no receipt, so a later import can try it again.
* An import never cancels or changes work that was submitted after the failover.
"""
