from quorate.contrib.celery.beat import *
