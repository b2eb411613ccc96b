from quorate.contrib.engines import *
