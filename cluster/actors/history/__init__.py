"""Keeps this node's history of finished jobs complete.

The history is not replicated through the log. `HistoryRecorder` writes the jobs that finish in
entries that this node applies. `HistoryGapFetcher` fills gaps from other members. `RemovalCheck`
checks that removing a member loses no history.

Invariant: the log is truncated only up to the entry that the history has flushed. If a snapshot
replaces entries that this node never applied, the history records a gap.
"""
