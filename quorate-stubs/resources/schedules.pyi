from quorate.clients.resources.schedules import *
