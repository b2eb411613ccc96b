from quorate.clients.resources.clock import *
