from quorate.clients.resources.report import *
