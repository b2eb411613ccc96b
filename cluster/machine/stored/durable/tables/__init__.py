"""The tables of durable functions."""
