"""Registers and changes workers, and matches them with the requirements of jobs."""
