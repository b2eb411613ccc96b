from quorate.clients.resources.forecast import *
