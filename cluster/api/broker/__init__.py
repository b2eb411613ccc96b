"""/v1/broker: the routes that `quorate.contrib.broker` calls for Celery."""
