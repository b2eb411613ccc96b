from quorate.clients.resources.overload import *
