from quorate.clients.resources.hooks import *
