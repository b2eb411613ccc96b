from quorate.wire.parsing.timestamps import *

parse_moment = parse_timestamp
