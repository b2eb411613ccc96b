"""Alert rules with their incidents, the channels that they notify, and check-ins."""
