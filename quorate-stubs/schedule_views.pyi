from quorate.wire.schedules import *
