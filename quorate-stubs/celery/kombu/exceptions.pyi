from quorate.contrib.celery.kombu.exceptions import *
