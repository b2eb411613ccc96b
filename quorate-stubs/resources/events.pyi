from quorate.clients.resources.job_progress_stream import *
