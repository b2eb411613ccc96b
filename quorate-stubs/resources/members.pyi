from quorate.clients.resources.members import *
