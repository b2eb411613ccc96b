"""Restores what a bulk operation has changed, from its before-images."""
