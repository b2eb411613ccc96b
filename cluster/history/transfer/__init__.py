"""Tracks the gaps in a node's history and fills them from peers.

A `HistoryGap` is a range of log entries whose finished jobs are missing. `HistoryTransfer` sends
and receives them in a `TransferMessage`, a checksummed batch of rows in log order. A node never
serves a range that it is missing itself, and a gap shrinks in the transaction that writes its rows.
"""
