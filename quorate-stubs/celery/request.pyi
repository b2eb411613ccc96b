from quorate.contrib.celery.request import *
