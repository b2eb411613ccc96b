"""Reads the declarations of tasks. `put_and_delete` stores them."""
