"""Runs the rows of the migration tables on the libraries that they describe, and on Quorate."""
