from quorate.clients.resources.undo import *
