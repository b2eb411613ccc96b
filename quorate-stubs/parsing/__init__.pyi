from quorate.wire.parsing import *
