from quorate.contrib.integrations import *
