from quorate.contrib.integrations.logging import *
