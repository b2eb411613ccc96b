from quorate.clients.schedule_options import *

ranges = time_range_fields
