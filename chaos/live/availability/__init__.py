"""Measures how long each fault keeps a cluster under load from accepting and starting jobs."""
