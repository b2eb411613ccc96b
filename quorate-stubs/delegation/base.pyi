from quorate.contrib.engines.base import *

Line = OutputLine
Ended = ProgramExit
run = run_on_engine
EngineAway = EngineUnavailable
patiently = retry_while_unavailable
