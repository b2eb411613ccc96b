from quorate.contrib.celery.registry import *
