"""Compares stored work with the versions of named applications, and tracks their workers."""
