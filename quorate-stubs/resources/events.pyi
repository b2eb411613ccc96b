from quorate.clients.resources.events import *
