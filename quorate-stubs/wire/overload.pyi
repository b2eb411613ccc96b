from quorate.wire.load_shedding import *
