from quorate.clients.resources.questions import *
