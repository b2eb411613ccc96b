from quorate.application.context import *
