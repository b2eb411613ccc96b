from quorate.clients.resources.scaling import *
