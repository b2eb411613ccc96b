from quorate.clients.resources.event_rules import *
