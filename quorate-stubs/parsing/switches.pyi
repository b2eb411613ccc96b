from quorate.wire.parsing.booleans import *
