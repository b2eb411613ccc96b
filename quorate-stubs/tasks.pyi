from quorate.application.tasks import *
