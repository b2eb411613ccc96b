from quorate.clients.resources.workflows import *
