from quorate.contrib.celery.control import *
