from quorate.clients.resources.backups import *

check = verify_backup
