from quorate.clients.resources.checkins import *
