from quorate.application.app import *
