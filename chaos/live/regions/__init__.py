"""Real nodes in several regions: the acceptance scenarios of a standby, and a random campaign."""
