from quorate.contrib.celery.exceptions import *
