from quorate.clients.views import *
