"""The routes for alerts, incidents, channels and check-ins."""
