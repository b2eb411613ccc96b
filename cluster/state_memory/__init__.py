"""Bounds the memory that the replicated state needs, in the node and during a snapshot."""
