from quorate.clients.resources.queues import *
