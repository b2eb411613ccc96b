"""Finds a template and fills its parameters in.

Schedules are built from templates, and `templates` migrates schedules, so both need this package.
"""
