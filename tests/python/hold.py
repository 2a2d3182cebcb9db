"""Has threads of a process stand still, as they do behind a disk that hangs, until standard input ends: hold.py PID NAME...

Prints "held" once they do, or else why they cannot be.
"""

import ctypes
import os
import pathlib
import sys

SEIZE, INTERRUPT = 0x4206, 0x4207
ANY_THREAD = 0x40000000

ptrace = ctypes.CDLL(None, use_errno=True).ptrace
tasks = pathlib.Path("/proc", sys.argv[1], "task")
threads = {}
for task in tasks.iterdir():
    try:
        threads[(task / "comm").read_text().strip()] = int(task.name)
    except (FileNotFoundError, ProcessLookupError):
        pass
for thread in (threads[name] for name in sys.argv[2:]):
    if ptrace(SEIZE, thread, None, None) or ptrace(INTERRUPT, thread, None, None):
        print("ptrace:", os.strerror(ctypes.get_errno()))
        sys.exit()
    os.waitpid(thread, ANY_THREAD)
print("held", flush=True)
# The kernel lets them go when this process ends.
sys.stdin.read()
