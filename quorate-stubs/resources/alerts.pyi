from quorate.clients.resources.alerts import *
