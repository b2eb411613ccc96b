from quorate.contrib.tables.load_runner import *
