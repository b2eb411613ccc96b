from quorate.wire.bulk_operations import *
