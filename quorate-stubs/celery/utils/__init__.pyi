from quorate.contrib.celery.utils import *
