from quorate.contrib.celery.canvas import *
