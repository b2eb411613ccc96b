from quorate.contrib.sensors import *
