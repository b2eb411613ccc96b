from quorate.application.lifecycle_hooks import *
