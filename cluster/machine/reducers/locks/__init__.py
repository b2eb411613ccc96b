"""Grants locks to clients and jobs, and decides how long a job keeps them."""
