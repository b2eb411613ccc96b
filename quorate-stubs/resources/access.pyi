from quorate.clients.resources.access import *
