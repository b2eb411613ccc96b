from quorate.contrib.celery.schedules import *
