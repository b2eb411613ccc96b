from quorate.clients.large_outputs import *

LargeOutputs = LargeOutputStore
