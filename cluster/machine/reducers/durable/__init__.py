"""Applies the moves of durable functions, and wakes, calls and cancels their jobs."""
