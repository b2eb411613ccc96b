from quorate.contrib.tables import *
