"""Small applications that run in processes of their own, for Quorate and for Celery."""
