from quorate.clients.transport import *
