from quorate.clients.durations import *
