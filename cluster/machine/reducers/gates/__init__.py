"""Read-only queries for the conditions that keep jobs from starting."""
