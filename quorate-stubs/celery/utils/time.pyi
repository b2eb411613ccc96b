from quorate.contrib.celery.utils.time import *
