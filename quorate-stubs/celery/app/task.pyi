from quorate.contrib.celery.app.task import *
