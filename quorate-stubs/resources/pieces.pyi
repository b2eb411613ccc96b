from quorate.clients.resources.job_output_stream import *
