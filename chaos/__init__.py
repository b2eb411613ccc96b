"""Fault injection: `sim/` simulates clusters deterministically, and `live/` breaks real ones."""
