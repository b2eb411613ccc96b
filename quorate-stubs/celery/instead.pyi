from quorate.contrib.celery.instead import *
