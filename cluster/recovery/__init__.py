"""Reads what a failover lost from the old primary's data folders, for `quorate cluster lost`.

`folders` replays the most advanced log. `tail` watches the entries that the new generation did not
inherit, and notes what they created. `stored_items` then copies that work from the replayed state,
as the items that `cluster.machine.reducers.imports` takes. `report` lists it, together with the
changes that cannot be imported, and `export` writes it as requests. `copies` prepares those
requests for a cluster or an API key that allows no import. `lost_signals` covers events and answers
to questions.
"""
