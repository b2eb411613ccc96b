"""Changes and reads the records, quotas and data keys of tenants."""
