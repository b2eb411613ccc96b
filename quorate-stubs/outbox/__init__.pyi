from quorate.contrib.outbox import *
