from quorate.clients.sync import *
