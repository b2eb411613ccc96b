from quorate.application.batch_task_option import *
