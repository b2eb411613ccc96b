"""Changes and reads alert rules, incidents, channels and check-ins."""
