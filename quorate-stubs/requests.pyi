from quorate.clients.job_request_builder import *

MakesJobs = JobRequestSource
texts_of = encode_requests
