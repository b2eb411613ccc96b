"""Retries, purges and searches dead letters."""
