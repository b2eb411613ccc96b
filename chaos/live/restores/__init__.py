"""Restores clusters to random points in time, and checks them against clients' records."""
