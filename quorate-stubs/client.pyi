from quorate.clients.client import *
