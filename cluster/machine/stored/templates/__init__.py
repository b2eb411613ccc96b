"""Versioned templates from which jobs, schedules and workflows are created.

A version is identified by the digest of its content, so storing the same content again gives the
same version. The latest activation determines the active version. A rollback is one more activation
and deletes nothing.
"""
