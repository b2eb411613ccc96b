"""Stores the versions of applications, and switches between them."""
