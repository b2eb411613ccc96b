from quorate.wire.parsing.switches import *
