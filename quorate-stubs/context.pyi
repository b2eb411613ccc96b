from quorate.application.context import *
from quorate.application.context import Port as Port
