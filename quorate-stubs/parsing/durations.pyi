from quorate.wire.parsing.durations import *
