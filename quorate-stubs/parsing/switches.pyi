from quorate.wire.parsing.booleans import *

parse_switch = parse_boolean
