from quorate.contrib.celery._state import *
