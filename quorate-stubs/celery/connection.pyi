from quorate.contrib.celery.broker_connection_shim import *
