from quorate.wire.triggered_jobs import *
