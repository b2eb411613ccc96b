"""What waits now, when it will be done, and whether what runs regularly ends in time."""
