"""Simulates a year of ordinary load on one node in minutes, to detect unbounded growth."""
