from quorate.clients.resources.workers import *
