from quorate.clients.requests import *
