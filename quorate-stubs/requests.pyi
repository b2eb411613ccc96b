from quorate.clients.job_request_builder import *
