from quorate.contrib.celery.app import *
