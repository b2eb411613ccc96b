"""Splits of cells with real processes, TLS, API keys and encryption.

Run `python -m chaos.live.splits`. `world` starts the processes, and `scenarios` has the checks.
"""
