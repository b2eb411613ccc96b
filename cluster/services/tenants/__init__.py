"""A tenant's quotas, its encryption and its deletion."""
