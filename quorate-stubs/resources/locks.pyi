from quorate.clients.resources.locks import *
