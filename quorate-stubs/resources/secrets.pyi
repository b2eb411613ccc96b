from quorate.clients.resources.secrets import *
