"""The limits that applications declare in their code. All of it is derived from other tables."""
