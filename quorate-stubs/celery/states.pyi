from quorate.contrib.celery.states import *
