from quorate.contrib.integrations.prometheus import *
