from quorate.clients.resources.finished_job_report import *
