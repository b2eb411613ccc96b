from quorate.clients.resources.debug import *
