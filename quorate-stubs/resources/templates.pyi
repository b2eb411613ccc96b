from quorate.clients.resources.templates import *
