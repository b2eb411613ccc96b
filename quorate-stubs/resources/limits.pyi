from quorate.clients.resources.limits import *
