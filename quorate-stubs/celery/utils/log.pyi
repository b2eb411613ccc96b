from quorate.contrib.celery.utils.log import *
