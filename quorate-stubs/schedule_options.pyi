from quorate.clients.schedule_options import *
