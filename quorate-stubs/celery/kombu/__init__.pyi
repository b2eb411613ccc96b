from quorate.contrib.celery.kombu import *
