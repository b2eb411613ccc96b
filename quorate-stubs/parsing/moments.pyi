from quorate.wire.parsing.timestamps import *
