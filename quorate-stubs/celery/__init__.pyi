from quorate.contrib.celery import *
