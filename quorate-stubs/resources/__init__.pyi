from quorate.clients.resources import *
