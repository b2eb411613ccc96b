from quorate.clients.resources.load_shedding import *
