"""Removes the values of erased work from the state."""
