from quorate.clients.resources.audit import *
