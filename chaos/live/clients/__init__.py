"""Clients that record every request and response for later checks."""
