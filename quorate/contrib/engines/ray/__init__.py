"""Runs jobs through the Jobs API of Ray."""
