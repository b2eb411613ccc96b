"""The replicated timers."""
