from quorate.contrib.celery.signals import *
