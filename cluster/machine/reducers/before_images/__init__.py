"""Records what a bulk operation is about to change, so that `undo` can restore it."""
