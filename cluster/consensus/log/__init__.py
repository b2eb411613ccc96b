"""Durable storage of the Raft log, term and vote: the journal (a write-ahead log).

`Journal` holds the log in memory and records every change. `DiskThread` writes the changes with
group commit to `SegmentFiles`, in the format of `binary_format.py`. `recovery.py` reads them back
at start-up.

Entries, term and vote share one ordered stream, and written data is never modified. Recovery may
discard only a torn final write; any other damage prevents the node from starting.
"""
