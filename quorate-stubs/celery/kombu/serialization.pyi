from quorate.contrib.celery.kombu.serialization import *
