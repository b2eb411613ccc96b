from quorate.clients.response_types import *
