from quorate.clients.resources.calendars import *
