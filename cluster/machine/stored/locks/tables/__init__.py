"""The tables of locks."""
