from quorate.contrib.celery.result import *
