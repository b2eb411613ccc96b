from quorate.clients.resources.backups import *
