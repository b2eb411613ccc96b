from quorate.clients.handle import *
