from quorate.clients.resources.job_event_stream import *
