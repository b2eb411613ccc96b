from quorate.worker.embedding import *
