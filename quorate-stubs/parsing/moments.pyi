from quorate.wire.parsing.moments import *
