from quorate.wire.parsing.sizes import *
