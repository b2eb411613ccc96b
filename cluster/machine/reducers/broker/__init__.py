"""Changes and reads Celery's records."""
