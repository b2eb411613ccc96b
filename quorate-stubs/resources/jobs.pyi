from quorate.clients.resources.jobs import *
