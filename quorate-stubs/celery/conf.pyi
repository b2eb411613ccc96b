from quorate.contrib.celery.conf import *
